//! The factory default services, for files that contain only policies. A full backup defines all services.

use super::terms::{ServiceTerm, parse_ports};
use tidegate_rules::addr::proto;

/// Each service's name, TCP destination ports and UDP destination ports.
const PORT_SERVICES: &[(&str, &str, &str)] = &[
    ("AFS3", "7000-7009", "7000-7009"),
    ("ALL_TCP", "1-65535", ""),
    ("ALL_UDP", "", "1-65535"),
    ("AOL", "5190-5194", ""),
    ("BGP", "179", ""),
    ("CVSPSERVER", "2401", "2401"),
    ("DCE-RPC", "135", "135"),
    ("DHCP", "", "67-68"),
    ("DHCP6", "", "546 547"),
    ("DNS", "53", "53"),
    ("FINGER", "79", ""),
    ("FTP", "21", ""),
    ("GOPHER", "70", ""),
    ("H323", "1720 1503", "1719"),
    ("HTTP", "80", ""),
    ("HTTPS", "443", ""),
    ("IKE", "", "500 4500"),
    ("IMAP", "143", ""),
    ("IMAPS", "993", ""),
    ("Internet-Locator-Service", "389", ""),
    ("IRC", "6660-6669", ""),
    ("KERBEROS", "88 464", "88 464"),
    ("L2TP", "1701", "1701"),
    ("LDAP", "389", ""),
    ("LDAP_UDP", "", "389"),
    ("MGCP", "", "2427 2727"),
    ("MMS", "1755", "1024-5000"),
    ("MS-SQL", "1433 1434", ""),
    ("MYSQL", "3306", ""),
    ("NetMeeting", "1720", ""),
    ("NFS", "111 2049", "111 2049"),
    ("NNTP", "119", ""),
    ("NTP", "123", "123"),
    ("ONC-RPC", "111", "111"),
    ("PC-Anywhere", "5631", "5632"),
    ("POP3", "110", ""),
    ("POP3S", "995", ""),
    ("PPTP", "1723", ""),
    ("QUAKE", "", "26000 27000 27910 27960"),
    ("RADIUS", "", "1812 1813"),
    ("RADIUS-OLD", "", "1645 1646"),
    ("RAUDIO", "", "7070"),
    ("RDP", "3389", ""),
    ("REXEC", "512", ""),
    ("RIP", "", "520"),
    ("RTSP", "554 7070 8554", "554"),
    ("SAMBA", "139", ""),
    ("SCCP", "2000", ""),
    ("SIP", "5060", "5060"),
    ("SIP-MSNmessenger", "1863", ""),
    ("SMB", "445", ""),
    ("SMTP", "25", ""),
    ("SMTPS", "465", ""),
    ("SNMP", "161-162", "161-162"),
    ("SOCKS", "1080", "1080"),
    ("SQUID", "3128", ""),
    ("SSH", "22", ""),
    ("SYSLOG", "", "514"),
    ("TALK", "", "517-518"),
    ("TELNET", "23", ""),
    ("TFTP", "", "69"),
    ("TRACEROUTE", "", "33434-33535"),
    ("UUCP", "540", ""),
    ("VDOLIVE", "7000-7010", ""),
    ("VNC", "5900", ""),
    ("WAIS", "210", ""),
    ("WINFRAME", "1494 2598", ""),
    ("WINS", "1512", "1512"),
    ("X-WINDOWS", "6000-6063", ""),
];

/// The services whose related connections FortiOS permits through a session helper that Tidegate lacks.
pub(super) const SERVICES_WITH_HELPERS: [&str; 11] =
    ["DCE-RPC", "H323", "MGCP", "MMS", "NetMeeting", "ONC-RPC", "PPTP", "RSH", "RTSP", "SIP", "TFTP"];

/// Returns the flows that the factory default service `name` matches, or `None` if the service is unknown.
pub(super) fn factory_service(name: &str) -> Option<Vec<ServiceTerm>> {
    let term = ServiceTerm::from_protocol_and_destination_ports;
    let from_high_reserved_ports =
        |port: u16| ServiceTerm { source_ports: (512, 1023), ..term(proto::TCP, (port, port)) };
    Some(vec![match name {
        "ALL" => ServiceTerm::ALL,
        "ALL_ICMP" => ServiceTerm::from_protocol(proto::ICMP),
        "ALL_ICMP6" => ServiceTerm::from_protocol(proto::ICMPV6),
        "GRE" => ServiceTerm::from_protocol(proto::GRE),
        "ESP" => ServiceTerm::from_protocol(proto::ESP),
        "AH" => ServiceTerm::from_protocol(51),
        "OSPF" => ServiceTerm::from_protocol(89),
        "PING" => term(proto::ICMP, (8, 8)),
        "PING6" => term(proto::ICMPV6, (128, 128)),
        "RLOGIN" => from_high_reserved_ports(513),
        "RSH" => from_high_reserved_ports(514),
        _ => {
            let (_, tcp, udp) = PORT_SERVICES.iter().find(|(factory, ..)| *factory == name)?;
            let terms = [(proto::TCP, tcp), (proto::UDP, udp)].into_iter().flat_map(|(protocol, ports)| {
                ports.split_whitespace().map(move |range| Some(term(protocol, parse_ports(range)?)))
            });
            return terms.collect();
        }
    }])
}
