//! The predefined applications, which every policy can use without declaring them (J3).
//!
//! Only `http` has its own idle timeout (300 s). The others use their protocol's timeout, so a change to
//! `timeouts.tcp` must apply to them.

use crate::addr::{ICMP_ECHO_PORT, proto};
use crate::objects::{PortRange, Term};

/// The TCP port of FTP control connections.
pub const FTP_CONTROL_PORT: u16 = 21;

/// A predefined application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Predefined {
    pub name: &'static str,
    /// A flow belongs to the application if it matches any of these terms.
    pub terms: &'static [Term],
    /// The application's idle timeout in seconds. It takes precedence only over the protocol's default
    /// timeout (F5).
    pub timeout_s: Option<u32>,
    /// True if this application labels flows that match a rule with application `any`. It is false for
    /// applications that cover an entire protocol, because such a label would add no information.
    pub labels_any: bool,
}

const fn port(protocol: u8, first: u16, last: u16) -> Term {
    Term { protocol, source: PortRange::ALL, destination: PortRange { first, last } }
}

const fn tcp(port_number: u16) -> Term {
    port(proto::TCP, port_number, port_number)
}

const fn udp(port_number: u16) -> Term {
    port(proto::UDP, port_number, port_number)
}

const fn whole(protocol: u8) -> Term {
    port(protocol, 0, u16::MAX)
}

const fn service(name: &'static str, terms: &'static [Term]) -> Predefined {
    Predefined { name, terms, timeout_s: None, labels_any: true }
}

const fn protocol(name: &'static str, terms: &'static [Term]) -> Predefined {
    Predefined { name, terms, timeout_s: None, labels_any: false }
}

/// All predefined applications. The terms of those with `labels_any` are disjoint.
pub const PREDEFINED: &[Predefined] = &[
    service("ssh", &[tcp(22)]),
    service("telnet", &[tcp(23)]),
    service("ftp", &[tcp(21)]),
    service("smtp", &[tcp(25)]),
    service("dns", &[udp(53), tcp(53)]),
    service("tftp", &[udp(69)]),
    Predefined { name: "http", terms: &[tcp(80)], timeout_s: Some(300), labels_any: true },
    service("https", &[tcp(443)]),
    service("imap", &[tcp(143)]),
    service("imaps", &[tcp(993)]),
    service("pop3", &[tcp(110)]),
    service("pop3s", &[tcp(995)]),
    service("ntp", &[udp(123)]),
    service("snmp", &[port(proto::UDP, 161, 162)]),
    service("syslog", &[udp(514)]),
    service("sip", &[udp(5060), tcp(5060)]),
    service("rtsp", &[tcp(554)]),
    service("ike", &[udp(500), udp(4500)]),
    service("bgp", &[tcp(179)]),
    service("ldap", &[tcp(389)]),
    service("rdp", &[tcp(3389)]),
    // Only echo queries have the pseudo port `addr::ICMP_ECHO_PORT`, so ICMP errors never match `ping`.
    service(
        "ping",
        &[
            port(proto::ICMP, ICMP_ECHO_PORT, ICMP_ECHO_PORT),
            port(proto::ICMPV6, ICMP_ECHO_PORT, ICMP_ECHO_PORT),
        ],
    ),
    protocol("icmp-any", &[whole(proto::ICMP), whole(proto::ICMPV6)]),
    protocol("tcp-any", &[whole(proto::TCP)]),
    protocol("udp-any", &[whole(proto::UDP)]),
    protocol("sctp-any", &[whole(proto::SCTP)]),
    protocol("gre", &[whole(proto::GRE)]),
    protocol("esp", &[whole(proto::ESP)]),
];

/// The predefined applications that Junos defines identically, under the same name with the prefix `junos-`.
const IN_JUNOS: [&str; 21] = [
    "ssh", "telnet", "ftp", "smtp", "tftp", "http", "https", "imap", "imaps", "pop3", "ntp", "syslog", "sip",
    "bgp", "ldap", "rdp", "rtsp", "gre", "tcp-any", "udp-any", "sctp-any",
];

/// Returns the predefined application that is identical to the Junos application `name`, if any.
pub fn of_junos(name: &str) -> Option<&'static str> {
    let ours = name.strip_prefix("junos-")?;
    IN_JUNOS.into_iter().find(|name| *name == ours)
}

/// Returns the index of a predefined application, given its name or its Junos name.
pub fn meant(name: &str) -> Option<u16> {
    find(of_junos(name).unwrap_or(name))
}

/// Returns the index of the predefined application with exactly this name.
pub fn find(name: &str) -> Option<u16> {
    PREDEFINED.iter().position(|p| p.name == name).map(|i| i as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if an application that J3 requires is missing, or if `http` loses its 300 s timeout.
    #[test]
    fn j3_predefined_applications_are_there() {
        for name in [
            "ssh", "telnet", "ftp", "smtp", "dns", "tftp", "http", "https", "imap", "pop3", "ntp", "snmp",
            "syslog", "sip", "rtsp", "ike", "ping",
        ] {
            assert!(find(name).is_some(), "{name}");
        }
        let http = PREDEFINED[usize::from(find("http").unwrap())];
        assert_eq!(http.timeout_s, Some(300));
        let dns = PREDEFINED[usize::from(find("dns").unwrap())];
        assert!(dns.terms.contains(&udp(53)) && dns.terms.contains(&tcp(53)));
    }

    /// Fails if a Junos name does not resolve, or resolves to an application that Junos defines differently.
    #[test]
    fn names_of_junos_mean_ours() {
        assert!(
            IN_JUNOS.iter().all(|name| meant(&format!("junos-{name}")) == find(name) && find(name).is_some())
        );
        assert_eq!([meant("junos-dns"), meant("junos-ping"), meant("junos-")], [None; 3]);
    }

    /// Fails if two applications claim the same port, which would give a flow matching `any` two labels.
    #[test]
    fn j3_predefined_terms_are_disjoint_and_names_distinct() {
        let labelled: Vec<_> = PREDEFINED.iter().filter(|p| p.labels_any).flat_map(|p| p.terms).collect();
        for (i, a) in labelled.iter().enumerate() {
            assert_eq!(a.source, PortRange::ALL, "{a:?}");
            for b in &labelled[i + 1..] {
                let apart =
                    a.destination.last < b.destination.first || b.destination.last < a.destination.first;
                assert!(a.protocol != b.protocol || apart, "{a:?} {b:?}");
            }
        }
        for (i, a) in PREDEFINED.iter().enumerate() {
            assert_eq!(find(a.name), Some(i as u16), "{}", a.name);
        }
    }
}
