//! Helpers that send UDP and TCP traffic from the client to the server.

use super::{VethLab, spawn_within, within};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

/// Timeout for expected events. It only serves to end a hung test.
const WAIT: Duration = Duration::from_secs(60);

/// Starts a UDP echo server, and a TCP server that reads each connection to its end and replies with the byte
/// count.
pub fn serve(lab: &VethLab) {
    spawn_within(&lab.server, || {
        let udp = UdpSocket::bind("[::]:7000").unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            while let Ok((n, from)) = udp.recv_from(&mut buffer) {
                let _ = udp.send_to(&buffer[..n], from);
            }
        });
        let tcp = TcpListener::bind("[::]:7001").unwrap();
        std::thread::spawn(move || {
            for stream in tcp.incoming() {
                let Ok(mut stream) = stream else { return };
                std::thread::spawn(move || {
                    let mut all = Vec::new();
                    if stream.read_to_end(&mut all).is_ok() {
                        let _ = stream.write_all(&(all.len() as u64).to_be_bytes());
                    }
                });
            }
        });
    })
    .join()
    .unwrap();
}

/// Returns true if `n` datagrams from `n` source ports are all echoed. Each is retried for up to a minute.
pub fn echo(lab: &VethLab, server: &'static str, n: u16) -> bool {
    echo_within(lab, server, n, 200)
}

/// Like `echo`, but sends each datagram at most `tries` times, about three times per second.
pub fn echo_within(lab: &VethLab, server: &'static str, n: u16, tries: u32) -> bool {
    within(&lab.client, move || {
        (0..n).all(|i| {
            let socket = UdpSocket::bind("[::]:0").unwrap();
            socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
            let target = (server.parse::<std::net::IpAddr>().unwrap(), 7000);
            let mut buffer = [0; 64];
            (0..tries).any(|_| {
                let sent = match target.0 {
                    std::net::IpAddr::V4(v4) => socket.send_to(&i.to_be_bytes(), (v4.to_ipv6_mapped(), 7000)),
                    std::net::IpAddr::V6(_) => socket.send_to(&i.to_be_bytes(), target),
                };
                sent.is_ok() && matches!(socket.recv(&mut buffer), Ok(2)) && buffer[..2] == i.to_be_bytes()
            })
        })
    })
}

/// Uploads `bytes` bytes over TCP, and returns the number of bytes that the server received.
pub fn upload(lab: &VethLab, server: &'static str, bytes: usize) -> u64 {
    within(&lab.client, move || {
        let address = (server.parse::<std::net::IpAddr>().unwrap(), 7001).into();
        let mut stream = TcpStream::connect_timeout(&address, WAIT).unwrap();
        stream.set_read_timeout(Some(WAIT)).unwrap();
        stream.write_all(&vec![7; bytes]).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut answer = [0; 8];
        stream.read_exact(&mut answer).unwrap();
        u64::from_be_bytes(answer)
    })
}

/// Sends `count` datagrams of `each` bytes to the echo server in one call, using UDP GSO. Returns the lengths
/// of the replies.
pub fn echo_of_one_send(lab: &VethLab, server: &'static str, each: usize, count: usize) -> Vec<usize> {
    within(&lab.client, move || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(WAIT)).unwrap();
        socket.connect((server, 7000)).unwrap();
        let length = each as libc::c_int;
        // SAFETY: `value` points to `length`, which outlives the call, and `size` is the size of that
        // integer.
        let set = unsafe {
            let (value, size) = ((&raw const length).cast(), size_of_val(&length) as libc::socklen_t);
            libc::setsockopt(socket.as_raw_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, value, size)
        };
        assert_eq!(set, 0, "{}", std::io::Error::last_os_error());
        assert_eq!(socket.send(&vec![7; each * count]).unwrap(), each * count);
        let mut buffer = [0; 2048];
        (0..count).map_while(|_| socket.recv(&mut buffer).ok()).collect()
    })
}
