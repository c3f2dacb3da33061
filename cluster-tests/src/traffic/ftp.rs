//! An FTP server with active and passive transfers (RFC 959, RFC 2428). It accepts any login and serves the
//! same file for every name.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Crew;
use crate::LabError;
use crate::sys::Netns;

/// Timeout for data connections. It only guards against a hang.
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval at which a control connection checks the stop flag.
const TURN: Duration = Duration::from_millis(100);

/// An FTP server that serves one file until dropped.
#[derive(Debug)]
pub struct FtpServer {
    _crew: Crew,
}

impl FtpServer {
    /// Listens on `address` in a namespace.
    pub fn start(netns: &Netns, address: SocketAddr, file: &Path) -> Result<FtpServer, LabError> {
        let file = file.to_owned();
        // Ignore errors, because the client reports a broken connection itself.
        let answer = move |stream, stop: &AtomicBool| drop(FtpControl::serve(stream, &file, stop));
        let crew = Crew::serve(netns, address, answer)?;
        Ok(FtpServer { _crew: crew })
    }
}

/// How the next data connection is established.
enum Data {
    Unset,
    Active(SocketAddr),
    Passive(TcpListener),
}

struct FtpControl<'a> {
    stream: TcpStream,
    file: PathBuf,
    data: Data,
    stop: &'a AtomicBool,
}

impl FtpControl<'_> {
    fn serve(stream: TcpStream, file: &Path, stop: &AtomicBool) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TURN))?;
        let mut lines = BufReader::new(stream.try_clone()?);
        let mut control = FtpControl { stream, file: file.to_owned(), data: Data::Unset, stop };
        control.say("220 lab")?;
        let mut line = String::new();
        while !stop.load(Ordering::Relaxed) {
            match lines.read_line(&mut line) {
                Ok(0) => return Ok(()),
                Ok(_) => {
                    let (verb, argument) = line.trim_end().split_once(' ').unwrap_or((line.trim_end(), ""));
                    if !control.obey(&verb.to_ascii_uppercase(), argument)? {
                        return Ok(());
                    }
                    line.clear();
                }
                // A partially read line stays in `line`.
                Err(error) if is_quiet(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn say(&mut self, reply: &str) -> io::Result<()> {
        self.stream.write_all(format!("{reply}\r\n").as_bytes())
    }

    /// Executes one FTP command. Returns false after `QUIT`.
    fn obey(&mut self, verb: &str, argument: &str) -> io::Result<bool> {
        match verb {
            "USER" => self.say("331 any password")?,
            "PASS" => self.say("230 welcome")?,
            "TYPE" => self.say("200 as it is")?,
            "PORT" | "EPRT" => match client_address(verb, argument) {
                Some(address) => {
                    self.data = Data::Active(address);
                    self.say("200 ok")?;
                }
                None => self.say("501 no address")?,
            },
            "PASV" | "EPSV" => {
                let listener = TcpListener::bind(SocketAddr::new(self.stream.local_addr()?.ip(), 0))?;
                let reply = passive_reply(verb, listener.local_addr()?);
                self.data = Data::Passive(listener);
                self.say(&reply)?;
            }
            "RETR" => self.send_file()?,
            "QUIT" => {
                self.say("221 bye")?;
                return Ok(false);
            }
            _ => self.say("502 not here")?,
        }
        Ok(true)
    }

    fn send_file(&mut self) -> io::Result<()> {
        let mut data = match std::mem::replace(&mut self.data, Data::Unset) {
            Data::Unset => return self.say("425 where to?"),
            Data::Active(address) => match TcpStream::connect_timeout(&address, PATIENCE) {
                Ok(data) => {
                    self.say("150 here it comes")?;
                    data
                }
                Err(error) => return self.say(&format!("425 cannot connect: {error}")),
            },
            Data::Passive(listener) => {
                self.say("150 come and get it")?;
                match self.accept(&listener) {
                    Ok(data) => data,
                    Err(error) => return self.say(&format!("425 nobody came: {error}")),
                }
            }
        };
        data.set_write_timeout(Some(PATIENCE))?;
        match File::open(&self.file).and_then(|mut file| io::copy(&mut file, &mut data)) {
            Ok(_) => {
                drop(data);
                self.say("226 that was all")
            }
            Err(error) => self.say(&format!("426 broken off: {error}")),
        }
    }

    fn accept(&self, listener: &TcpListener) -> io::Result<TcpStream> {
        listener.set_nonblocking(true)?;
        while !self.stop.load(Ordering::Relaxed) {
            match listener.accept() {
                Ok((data, _)) => {
                    data.set_nonblocking(false)?;
                    return Ok(data);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                Err(error) => return Err(error),
            }
        }
        Err(io::ErrorKind::Interrupted.into())
    }
}

/// Returns true if the error only means that no data has arrived yet.
fn is_quiet(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Parses the address argument of `PORT` or `EPRT`.
fn client_address(verb: &str, argument: &str) -> Option<SocketAddr> {
    if verb == "PORT" {
        let numbers: Vec<u8> = argument.split(',').map(|n| n.parse().ok()).collect::<Option<_>>()?;
        let [a, b, c, d, high, low] = numbers.try_into().ok()?;
        return Some(SocketAddr::new(IpAddr::from([a, b, c, d]), u16::from_be_bytes([high, low])));
    }
    let mut fields = argument.split('|').skip(2);
    Some(SocketAddr::new(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

fn passive_reply(verb: &str, address: SocketAddr) -> String {
    match address {
        SocketAddr::V4(v4) if verb == "PASV" => {
            let ([a, b, c, d], [high, low]) = (v4.ip().octets(), v4.port().to_be_bytes());
            format!("227 Entering Passive Mode ({a},{b},{c},{d},{high},{low}).")
        }
        _ => format!("229 Entering Extended Passive Mode (|||{}|)", address.port()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_and_written() {
        let address: SocketAddr = "10.0.0.1:50000".parse().unwrap();
        assert_eq!(client_address("PORT", "10,0,0,1,195,80"), Some(address));
        assert_eq!(client_address("EPRT", "|1|10.0.0.1|50000|"), Some(address));
        assert_eq!(client_address("PORT", "10,0,0,1,195"), None);
        assert!(passive_reply("PASV", address).ends_with("(10,0,0,1,195,80)."));
    }
}
