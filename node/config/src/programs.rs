//! Lists this host's listening sockets from `/proc/net`, to detect conflicts with port forwarding. If a local
//! program listens on a forwarded port of an interface address, the program receives the traffic and the
//! destination NAT rule has no effect.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_rules::addr::proto;
use tidegate_rules::{DestinationNat, PolicyFile};

/// Socket state codes in `/proc/net`.
const ESTABLISHED: u8 = 1;
const LISTENS: u8 = 10;
const UNCONNECTED: u8 = 7;

/// An IPv4 or IPv6 socket, as listed in `/proc/net`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Socket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    state: u8,
    inode: u64,
}

/// Returns this host's TCP sockets if `protocol` is TCP, and its UDP sockets otherwise.
pub fn sockets(protocol: u8) -> Vec<Socket> {
    let files = match protocol {
        proto::TCP => ["/proc/net/tcp", "/proc/net/tcp6"],
        _ => ["/proc/net/udp", "/proc/net/udp6"],
    };
    let read = |file| std::fs::read_to_string(file).unwrap_or_default();
    files
        .into_iter()
        .flat_map(|file| read(file).lines().filter_map(Socket::read).collect::<Vec<_>>())
        .collect()
}

/// Returns the ports of all unconnected UDP sockets that are not bound to a loopback address.
pub fn udp_ports() -> impl Iterator<Item = u16> {
    sockets(proto::UDP).into_iter().filter(Socket::waits).map(|socket| socket.local.port())
}

/// Returns a warning for each destination NAT rule that forwards a port of an interface address while a local
/// program listens on that port at the wildcard address.
pub fn in_the_way(name: &str, file: &PolicyFile) -> Vec<Diagnostic> {
    let own = |nat: &&DestinationNat| nat.of_interfaces && nat.address.is_some() && !nat.ports.is_empty();
    let forwards: Vec<&DestinationNat> = file.destination_nat.iter().filter(own).collect();
    if forwards.is_empty() {
        return Vec::new();
    }
    let waiting = |protocol| {
        sockets(protocol).into_iter().filter(Socket::waits_everywhere).map(move |it| (protocol, it))
    };
    let waiting: Vec<_> = [proto::TCP, proto::UDP].into_iter().flat_map(waiting).collect();
    let taken = |nat: &&DestinationNat| {
        let mut its = waiting.iter().filter(|(protocol, socket)| {
            let port = socket.local.port();
            nat.protocols.contains(protocol) && nat.ports.iter().any(|ports| ports.contains(port))
        });
        its.next().map(|(_, socket)| socket.keeps_from(name, file.text(), nat))
    };
    forwards.iter().filter_map(taken).collect()
}

impl Socket {
    fn read(line: &str) -> Option<Socket> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (local, remote) = (address(words.get(1)?)?, address(words.get(2)?)?);
        let state = u8::from_str_radix(words.get(3)?, 16).ok()?;
        Some(Socket { local, remote, state, inode: words.get(9)?.parse().ok()? })
    }

    /// Returns true if the socket accepts traffic from any remote host: it is listening or unconnected, and
    /// not bound to a loopback address.
    pub fn waits(&self) -> bool {
        [LISTENS, UNCONNECTED].contains(&self.state) && !self.local.ip().is_loopback()
    }

    /// Returns true if the socket listens on the wildcard address. A socket that is bound only to an internal
    /// address does not conflict with port forwarding.
    fn waits_everywhere(&self) -> bool {
        self.waits() && self.local.ip().is_unspecified()
    }

    /// Returns true if the socket is in the ESTABLISHED state.
    pub fn is_connected(&self) -> bool {
        self.state == ESTABLISHED
    }

    fn keeps_from(&self, name: &str, text: &str, nat: &DestinationNat) -> Diagnostic {
        let (port, program) = (self.local.port(), self.program().unwrap_or_else(|| "a process".to_owned()));
        Diagnostic {
            severity: Severity::Warning,
            file: name.to_owned(),
            line: text.as_bytes()[..nat.at.min(text.len())].iter().filter(|byte| **byte == b'\n').count()
                as u32
                + 1,
            column: 1,
            message: format!(
                "destination_nat `{}` will not forward port {port} on this host: {program} is listening on \
                 that port and receives the traffic instead",
                nat.name
            ),
            suggestion: Some(
                "make that process listen only on an internal address, or forward a different port"
                    .to_owned(),
            ),
        }
    }

    /// Returns the name of the process that owns the socket, if this process has permission to find it.
    fn program(&self) -> Option<String> {
        let wanted = format!("socket:[{}]", self.inode);
        let has_it = |process: &std::path::Path| {
            let files = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
            files
                .into_iter()
                .any(|file| std::fs::read_link(file.path()).is_ok_and(|to| to.as_os_str() == &*wanted))
        };
        let mut processes = std::fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
        let process = processes.find(|process| has_it(process))?;
        Some(format!("`{}`", std::fs::read_to_string(process.join("comm")).ok()?.trim()))
    }
}

/// Parses an address and port from `/proc/net`. The kernel prints the address as hexadecimal 32-bit words in
/// host byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word = |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match ip.len() {
        8 => IpAddr::V4(Ipv4Addr::from(word(0)?)),
        32 => {
            let all = [word(0)?, word(8)?, word(16)?, word(24)?].concat();
            IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(all).ok()?)).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if addresses are parsed in the wrong byte order, or if an IPv4-mapped address is not converted
    /// to IPv4.
    #[cfg(target_endian = "little")]
    #[test]
    fn sockets_are_read_as_the_kernel_writes_them() {
        let v4 = "   2: 0A00000A:0016 0500000A:C350 01 00000000:00000000 02:000 00000000 0 0 41 1";
        let v6 = "   0: 0000000000000000FFFF00000A00000A:0016 0000000000000000FFFF00000500000A:C350 01 0:0 0:0 0 0 0 41";
        let (local, remote) = ("10.0.0.10:22".parse().unwrap(), "10.0.0.5:50000".parse().unwrap());
        let read = Socket { local, remote, state: ESTABLISHED, inode: 41 };
        assert_eq!(Socket::read(v4).as_ref(), Some(&read));
        assert_eq!(Socket::read(v6), Some(read));
        assert_eq!(Socket::read("  sl  local_address rem_address   st tx_queue"), None);
        let waiting = Socket { state: LISTENS, ..read };
        assert!(waiting.waits() && !waiting.waits_everywhere(), "who follows the advice is not warned again");
    }

    /// Fails if the operator is not warned that a local program intercepts a forwarded port.
    #[test]
    fn a_program_at_a_forwarded_port_is_named() {
        let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let policy = |port: u16| {
            format!(
                "[[zone]]\nname = \"a\"\n[[destination_nat]]\nname = \"ssh\"\ndestination = \"interface\"\nprotocol = \"tcp\"\n\
                 destination_port = {port}\naddress = \"10.0.0.2\"\n"
            )
        };
        let found = |text: &str| in_the_way("p", &tidegate_policy::check(text, "p").file.unwrap());
        let [said] = &found(&policy(port))[..] else { panic!("{:?}", found(&policy(port))) };
        let program = std::fs::read_to_string("/proc/self/comm").unwrap();
        assert_eq!((said.line, said.message.contains(program.trim())), (3, true), "{said:?}");
        drop(listener);
        assert_eq!(found(&policy(port)), []);
    }
}
