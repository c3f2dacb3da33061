//! Detects port forwards to the broadcast address of one of this host's subnets. Tidegate, like Linux by default,
//! forwards no directed broadcasts (RFC 2644).

use std::net::{Ipv4Addr, UdpSocket};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_rules::{DestinationNat, PolicyFile};

/// Returns a warning for each destination NAT rule whose server is a broadcast address on this host.
pub fn broadcast_forward_warnings(name: &str, file: &PolicyFile) -> Vec<Diagnostic> {
    let warning = |nat: &DestinationNat| {
        let address: Ipv4Addr = nat.address.filter(|address| is_broadcast(*address))?;
        let line: usize = file.text().get(..nat.text_offset)?.matches('\n').count() + 1;
        let message: String = format!(
            "destination_nat `{}` forwards to {address}, but packets to a broadcast address are never forwarded",
            nat.name
        );
        let help =
            "forward to an unused address, and give it a permanent neighbour entry for ff:ff:ff:ff:ff:ff";
        let diagnostic =
            Diagnostic::error_at(name, (line as u32, 1), message).with_suggestion(help.to_owned());
        Some(Diagnostic { severity: Severity::Warning, ..diagnostic })
    };
    file.destination_nat.iter().filter_map(warning).collect()
}

/// Connecting a UDP socket sends nothing. The kernel refuses a broadcast address, unless `SO_BROADCAST` is set.
fn is_broadcast(address: Ipv4Addr) -> bool {
    address.is_broadcast()
        || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).is_ok_and(|socket| {
            let connects = || socket.connect((address, 9)).is_ok();
            !connects() && socket.set_broadcast(true).is_ok() && connects()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_broadcast_addresses_are_recognised() {
        let addresses = ["255.255.255.255", "127.255.255.255", "127.0.0.255"];
        assert_eq!(addresses.map(|it| is_broadcast(it.parse().unwrap())), [true, true, false]);
    }
}
