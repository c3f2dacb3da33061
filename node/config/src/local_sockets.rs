//! Lists this host's listening sockets from `/proc/net`, to detect conflicts with port forwarding. If a local
//! program listens on a forwarded port of an interface address, the program receives the traffic and the
//! destination NAT rule has no effect.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_rules::addr::proto;
use tidegate_rules::{DestinationNat, PolicyFile};

/// Socket state codes in `/proc/net`.
const SOCKET_STATE_ESTABLISHED: u8 = 1;
const TCP_STATE_LISTEN: u8 = 10;
const SOCKET_STATE_UNCONNECTED: u8 = 7;

/// An IPv4 or IPv6 socket, as listed in `/proc/net`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcNetSocket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    kernel_socket_state: u8,
    inode: u64,
}

/// Returns this host's TCP sockets if `protocol` is TCP, and its UDP sockets otherwise.
pub fn list_sockets(protocol: u8) -> Vec<ProcNetSocket> {
    sockets_by_family(protocol).flatten().collect()
}

/// Returns the listening sockets. The kernel lists TCP listeners first, so open connections need not be read.
pub fn list_listeners(protocol: u8) -> Vec<ProcNetSocket> {
    let may_precede_listener = |it: &ProcNetSocket| protocol != proto::TCP || !it.is_connected();
    sockets_by_family(protocol)
        .flat_map(|sockets| sockets.take_while(may_precede_listener))
        .filter(ProcNetSocket::is_listening)
        .collect()
}

fn sockets_by_family(protocol: u8) -> impl Iterator<Item = impl Iterator<Item = ProcNetSocket>> {
    let files = match protocol {
        proto::TCP => ["/proc/net/tcp", "/proc/net/tcp6"],
        _ => ["/proc/net/udp", "/proc/net/udp6"],
    };
    files.into_iter().flat_map(File::open).map(|file| {
        BufReader::new(file)
            .lines()
            .map_while(Result::ok)
            .filter_map(|line| ProcNetSocket::from_proc_net_line(&line))
    })
}

/// Returns the ports of all unconnected UDP sockets that are not bound to a loopback address.
pub fn listening_udp_ports() -> impl Iterator<Item = u16> {
    list_listeners(proto::UDP).into_iter().map(|socket| socket.local.port())
}

/// Returns a warning for each destination NAT rule that forwards a port of an interface address while a local
/// program listens on that port at the wildcard address.
pub fn port_forward_conflict_warnings(name: &str, file: &PolicyFile) -> Vec<Diagnostic> {
    let is_interface_forward = |nat: &&DestinationNat| {
        nat.matches_interface_addresses && nat.address.is_some() && !nat.destination_ports.is_empty()
    };
    let forwards: Vec<&DestinationNat> = file.destination_nat.iter().filter(is_interface_forward).collect();
    if forwards.is_empty() {
        return Vec::new();
    }
    let wildcard_listeners = |protocol| {
        list_listeners(protocol)
            .into_iter()
            .filter(ProcNetSocket::is_listening_on_wildcard)
            .map(move |it| (protocol, it))
    };
    let listeners: Vec<_> = [proto::TCP, proto::UDP].into_iter().flat_map(wildcard_listeners).collect();
    let find_conflict = |nat: &&DestinationNat| {
        let mut conflicting = listeners.iter().filter(|(protocol, socket)| {
            let port = socket.local.port();
            nat.protocols.contains(protocol) && nat.destination_ports.iter().any(|ports| ports.contains(port))
        });
        conflicting.next().map(|(_, socket)| socket.port_forward_conflict_warning(name, file.text(), nat))
    };
    forwards.iter().filter_map(find_conflict).collect()
}

impl ProcNetSocket {
    fn from_proc_net_line(line: &str) -> Option<ProcNetSocket> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (local, remote) =
            (parse_proc_net_address(fields.get(1)?)?, parse_proc_net_address(fields.get(2)?)?);
        let kernel_socket_state = u8::from_str_radix(fields.get(3)?, 16).ok()?;
        Some(ProcNetSocket { local, remote, kernel_socket_state, inode: fields.get(9)?.parse().ok()? })
    }

    /// Returns true if the socket accepts traffic from any remote host: it is listening or unconnected, and
    /// not bound to a loopback address.
    pub fn is_listening(&self) -> bool {
        [TCP_STATE_LISTEN, SOCKET_STATE_UNCONNECTED].contains(&self.kernel_socket_state)
            && !self.local.ip().is_loopback()
    }

    /// Returns true if the socket listens on the wildcard address. A socket that is bound only to an internal
    /// address does not conflict with port forwarding.
    fn is_listening_on_wildcard(&self) -> bool {
        self.is_listening() && self.local.ip().is_unspecified()
    }

    /// Returns true if the socket listens for packets to `destination`. An IPv6 wildcard socket counts for both families.
    pub fn listens_at(&self, destination: SocketAddr) -> bool {
        let is_wildcard: bool =
            self.local.ip().is_unspecified() && (self.local.is_ipv6() || destination.is_ipv4());
        [TCP_STATE_LISTEN, SOCKET_STATE_UNCONNECTED].contains(&self.kernel_socket_state)
            && self.local.port() == destination.port()
            && (is_wildcard || self.local.ip() == destination.ip())
    }

    /// Returns true if the socket is in the ESTABLISHED state.
    pub fn is_connected(&self) -> bool {
        self.kernel_socket_state == SOCKET_STATE_ESTABLISHED
    }

    fn port_forward_conflict_warning(&self, name: &str, text: &str, nat: &DestinationNat) -> Diagnostic {
        let (port, program) =
            (self.local.port(), self.process_name().unwrap_or_else(|| "a process".to_owned()));
        Diagnostic {
            severity: Severity::Warning,
            file: name.to_owned(),
            line: text.as_bytes()[..nat.text_offset.min(text.len())]
                .iter()
                .filter(|byte| **byte == b'\n')
                .count() as u32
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
    fn process_name(&self) -> Option<String> {
        let socket_link = format!("socket:[{}]", self.inode);
        let owns_socket = |process: &std::path::Path| {
            let files = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
            files.into_iter().any(|file| {
                std::fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*socket_link)
            })
        };
        let mut processes = std::fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
        let process = processes.find(|process| owns_socket(process))?;
        // Any user can give a process any name, including one with line breaks.
        let name = std::fs::read_to_string(process.join("comm")).ok()?;
        Some(format!("`{}`", tidegate_api::markup::escape_line(name.trim())))
    }
}

/// Parses an address and port from `/proc/net`. The kernel prints the address as hexadecimal 32-bit words in
/// host byte order.
fn parse_proc_net_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let parse_u32 = |at: usize| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match ip.len() {
        8 => IpAddr::V4(Ipv4Addr::from(parse_u32(0)?)),
        32 => {
            let octets = [parse_u32(0)?, parse_u32(8)?, parse_u32(16)?, parse_u32(24)?].concat();
            IpAddr::V6(Ipv6Addr::from(<[u8; 16]>::try_from(octets).ok()?)).to_canonical()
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
    fn parses_proc_net_socket_lines() {
        let v4 = "   2: 0A00000A:0016 0500000A:C350 01 00000000:00000000 02:000 00000000 0 0 41 1";
        let v6 = "   0: 0000000000000000FFFF00000A00000A:0016 0000000000000000FFFF00000500000A:C350 01 0:0 0:0 0 0 0 41";
        let (local, remote) = ("10.0.0.10:22".parse().unwrap(), "10.0.0.5:50000".parse().unwrap());
        let expected =
            ProcNetSocket { local, remote, kernel_socket_state: SOCKET_STATE_ESTABLISHED, inode: 41 };
        assert_eq!(ProcNetSocket::from_proc_net_line(v4).as_ref(), Some(&expected));
        assert_eq!(ProcNetSocket::from_proc_net_line(v6), Some(expected));
        assert_eq!(ProcNetSocket::from_proc_net_line("  sl  local_address rem_address   st tx_queue"), None);
        let listening = ProcNetSocket { kernel_socket_state: TCP_STATE_LISTEN, ..expected };
        assert!(
            listening.is_listening() && !listening.is_listening_on_wildcard(),
            "who follows the advice is not warned again"
        );
    }

    #[test]
    fn connections_hide_no_listener() {
        let listen = || std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let first = listen();
        let _client =
            std::net::TcpStream::connect(("127.0.0.1", first.local_addr().unwrap().port())).unwrap();
        for listener in &[first, listen()] {
            assert!(list_listeners(proto::TCP).iter().any(|it| it.local == listener.local_addr().unwrap()));
        }
    }

    /// Fails if the operator is not warned that a local program intercepts a forwarded port.
    #[test]
    fn warning_names_process_on_forwarded_port() {
        let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let policy = |port: u16| {
            format!(
                "[[zone]]\nname = \"a\"\nservices = ['any']\n\
                 [[destination_nat]]\nname = \"ssh\"\ndestination = \"interface\"\nprotocol = \"tcp\"\n\
                 destination_port = {port}\naddress = \"10.0.0.2\"\n"
            )
        };
        let conflicts = |text: &str| {
            port_forward_conflict_warnings("p", &tidegate_policy::check(text, "p").parsed_policy.unwrap())
        };
        let [warning] = &conflicts(&policy(port))[..] else { panic!("{:?}", conflicts(&policy(port))) };
        let program = std::fs::read_to_string("/proc/self/comm").unwrap();
        assert_eq!((warning.line, warning.message.contains(program.trim())), (4, true), "{warning:?}");
        drop(listener);
        assert_eq!(conflicts(&policy(port)), []);
    }
}
