//! Encodes addresses, protocols and ports as numbers, and parses their netfilter names.
//!
//! Both address families share one number space, with IPv4 at `::ffff:0:0/96`. A *service* is a protocol
//! combined with a destination port or ICMP type in one number.

use super::ranges::RangeSet;
use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) const ICMP: u128 = 1;
pub(super) const TCP: u128 = 6;
pub(super) const UDP: u128 = 17;
pub(super) const ICMPV6: u128 = 58;
pub(super) const SCTP: u128 = 132;
/// The protocols whose ports netfilter can match, including DCCP (33) and UDP-Lite (136).
pub(super) const PROTOCOLS_WITH_PORTS: [u128; 5] = [TCP, UDP, 33, SCTP, 136];
pub(super) const MAX_PORT: u128 = 0xffff;
/// The ICMP messages that start a flow, as (protocol, query type, reply type).
pub(super) const ICMP_QUERY_AND_REPLY_TYPES: [(u128, u128, u128); 7] = [
    (ICMP, 8, 0),
    (ICMP, 13, 14),
    (ICMP, 15, 16),
    (ICMP, 17, 18),
    (ICMP, 42, 43),
    (ICMPV6, 128, 129),
    (ICMPV6, 160, 161),
];
/// The first and last IPv4 address in the shared number space.
pub(super) const ENCODED_IPV4_RANGE: (u128, u128) = (0xffff << 32, 0xffff_ffff_ffff);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub(super) fn all_encoded_addresses(self) -> RangeSet {
        match self {
            IpFamily::V4 => RangeSet::from_range(ENCODED_IPV4_RANGE.0, ENCODED_IPV4_RANGE.1),
            IpFamily::V6 => {
                [(0, ENCODED_IPV4_RANGE.0 - 1), (ENCODED_IPV4_RANGE.1 + 1, u128::MAX)].into_iter().collect()
            }
        }
    }

    /// Returns the family of the addresses, or `None` if they include both families.
    pub(super) fn from_addresses(addresses: &RangeSet) -> Option<IpFamily> {
        let v4 = IpFamily::V4.all_encoded_addresses();
        if v4.covers(addresses) {
            return Some(IpFamily::V4);
        }
        (!v4.overlaps(addresses)).then_some(IpFamily::V6)
    }
}

pub(super) fn encode_address(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().into(),
        IpAddr::V6(address) => address.into(),
    }
}

pub(super) fn decode_address(number: u128) -> IpAddr {
    Ipv6Addr::from(number).to_canonical()
}

/// Parses an address or prefix, and returns its first and last address.
pub(super) fn parse_prefix(text: &str) -> Option<(u128, u128)> {
    let net = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?;
    Some((encode_address(net.network()), encode_address(net.broadcast())))
}

/// Returns the addresses that a host can have, excluding unspecified, loopback, multicast and broadcast
/// addresses.
pub(super) fn unicast_addresses() -> RangeSet {
    let special = ["0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/127", "ff00::/8"];
    RangeSet::from_range(0, u128::MAX).subtract(&special.into_iter().filter_map(parse_prefix).collect())
}

pub(super) fn multicast_addresses() -> RangeSet {
    ["224.0.0.0/3", "ff00::/8"].into_iter().filter_map(parse_prefix).collect()
}

/// Formats the addresses as a list of prefixes in policy file syntax.
pub(super) fn format_prefixes(addresses: &RangeSet) -> Vec<String> {
    let v4 = IpFamily::V4.all_encoded_addresses();
    let mut v6 = addresses.subtract(&v4);
    // A policy treats the families separately, so an IPv6 prefix may span the range that encodes IPv4 here.
    if v6.contains(ENCODED_IPV4_RANGE.0 - 1) && v6.contains(ENCODED_IPV4_RANGE.1 + 1) {
        v6 = v6.union(&v4);
    }
    let v4 = addresses.intersect(&v4);
    let to_ipv4 = |n: u128| Ipv4Addr::from(n as u32);
    let v4 = v4.iter().flat_map(|(first, last)| Ipv4Subnets::new(to_ipv4(first), to_ipv4(last), 0));
    let v6 = v6.iter().flat_map(|(first, last)| Ipv6Subnets::new(first.into(), last.into(), 0));
    let format_prefix = |net: IpNet| match net.prefix_len() == net.max_prefix_len() {
        true => net.addr().to_string(),
        false => net.to_string(),
    };
    v4.map(IpNet::from).chain(v6.map(IpNet::from)).map(format_prefix).collect()
}

/// Returns the services that combine each of `protocols` with `ports`, which are types for ICMP.
pub(super) fn encode_services(protocols: impl IntoIterator<Item = u128>, ports: &RangeSet) -> RangeSet {
    let protocol_services = |protocol: u128| {
        ports
            .iter()
            .map(move |(first, last)| ((protocol << 16) + first, (protocol << 16) + last.min(MAX_PORT)))
    };
    protocols.into_iter().flat_map(protocol_services).collect()
}

/// Returns all services of the given protocols.
pub(super) fn services_of_protocols(protocols: &RangeSet) -> RangeSet {
    protocols.iter().map(|(first, last)| (first << 16, (last << 16) + MAX_PORT)).collect()
}

/// Returns all services that rules apply to. ICMP messages other than queries are forwarded only as part of a
/// related flow, if at all.
pub(super) fn all_services() -> RangeSet {
    let queries = RangeSet::from_values(
        ICMP_QUERY_AND_REPLY_TYPES.map(|(protocol, query, _)| (protocol << 16) + query),
    );
    services_of_protocols(&RangeSet::from_range(1, 255).subtract(&RangeSet::from_values([ICMP, ICMPV6])))
        .union(&queries)
}

/// Splits services into their protocols, each with its ports.
pub(super) fn split_by_protocol(services: &RangeSet) -> Vec<(u128, RangeSet)> {
    let protocols: RangeSet = services.iter().map(|(first, last)| (first >> 16, last >> 16)).collect();
    let ports = |protocol| {
        let protocol_services =
            services.intersect(&services_of_protocols(&RangeSet::from_values([protocol])));
        protocol_services.iter().map(|(first, last)| (first & MAX_PORT, last & MAX_PORT)).collect()
    };
    protocols.values().map(|protocol| (protocol, ports(protocol))).collect()
}

const PROTOCOL_NAMES: &str = "icmp=1 igmp=2 ipencap=4 tcp=6 egp=8 udp=17 dccp=33 ipv6=41 ipv6-route=43 ipv6-frag=44 \
    rsvp=46 gre=47 esp=50 ah=51 icmpv6=58 ipv6-icmp=58 ipv6-nonxt=59 ipv6-opts=60 eigrp=88 ospf=89 ipip=94 \
    etherip=97 pim=103 comp=108 ipcomp=108 vrrp=112 l2tp=115 isis=124 sctp=132 mh=135 mobility-header=135 \
    udplite=136 hip=139";
const ICMP_TYPE_NAMES: &str = "echo-reply=0 destination-unreachable=3 fragmentation-needed=3 source-quench=4 \
    redirect=5 echo-request=8 router-advertisement=9 router-solicitation=10 time-exceeded=11 \
    parameter-problem=12 timestamp-request=13 timestamp-reply=14 info-request=15 info-reply=16 \
    address-mask-request=17 address-mask-reply=18 ping=8 pong=0 network-unreachable=3 \
    host-unreachable=3 protocol-unreachable=3 port-unreachable=3 source-route-failed=3 network-unknown=3 \
    host-unknown=3 network-prohibited=3 host-prohibited=3 tos-network-unreachable=3 tos-host-unreachable=3 \
    communication-prohibited=3 host-precedence-violation=3 precedence-cutoff=3 network-redirect=5 \
    host-redirect=5 tos-network-redirect=5 tos-host-redirect=5 ttl-exceeded=11 ttl-zero-during-transit=11 \
    ttl-zero-during-reassembly=11 ip-header-bad=12 required-option-missing=12";
const ICMPV6_TYPE_NAMES: &str = "destination-unreachable=1 packet-too-big=2 time-exceeded=3 parameter-problem=4 \
    echo-request=128 echo-reply=129 mld-listener-query=130 mld-listener-report=131 mld-listener-done=132 \
    mld-listener-reduction=132 nd-router-solicit=133 nd-router-advert=134 nd-neighbor-solicit=135 \
    nd-neighbor-advert=136 nd-redirect=137 router-renumbering=138 ind-neighbor-solicit=141 \
    ind-neighbor-advert=142 mld2-listener-report=143 ping=128 pong=129 no-route=1 \
    communication-prohibited=1 beyond-scope=1 address-unreachable=1 port-unreachable=1 failed-policy=1 \
    reject-route=1 ttl-exceeded=3 ttl-zero-during-transit=3 ttl-zero-during-reassembly=3 bad-header=4 \
    unknown-header-type=4 unknown-option=4 router-solicitation=133 router-advertisement=134 \
    neighbour-solicitation=135 neighbor-solicitation=135 neighbour-advertisement=136 \
    neighbor-advertisement=136 redirect=137";
const TCP_FLAG_NAMES: &str = "none=0 fin=1 syn=2 rst=4 psh=8 ack=16 urg=32 all=63 ecn=64 cwr=128";
/// Common names and aliases in `/etc/services`.
const SERVICE_NAMES: &str = "echo=7 discard=9 daytime=13 chargen=19 ftp-data=20 ftp=21 ssh=22 telnet=23 \
    smtp=25 mail=25 time=37 whois=43 nicname=43 tacacs=49 domain=53 bootps=67 bootpc=68 tftp=69 gopher=70 \
    finger=79 http=80 www=80 kerberos=88 pop3=110 pop-3=110 sunrpc=111 portmapper=111 auth=113 ident=113 \
    nntp=119 ntp=123 epmap=135 netbios-ns=137 netbios-dgm=138 netbios-ssn=139 imap=143 imap2=143 snmp=161 \
    snmp-trap=162 snmptrap=162 xdmcp=177 bgp=179 ldap=389 https=443 microsoft-ds=445 kpasswd=464 \
    submissions=465 ssmtp=465 smtps=465 urd=465 isakmp=500 rtsp=554 ipp=631 ldp=646 exec=512 login=513 \
    shell=514 syslog=514 printer=515 route=520 dhcpv6-client=546 dhcpv6-server=547 afpovertcp=548 \
    nntps=563 submission=587 ldaps=636 tinc=655 kerberos-adm=749 domain-s=853 rsync=873 ftps-data=989 \
    ftps=990 telnets=992 imaps=993 pop3s=995 socks=1080 openvpn=1194 ms-sql-s=1433 ms-sql-m=1434 l2f=1701 \
    l2tp=1701 radius=1812 radius-acct=1813 nfs=2049 iscsi-target=3260 mysql=3306 ms-wbt-server=3389 \
    nut=3493 svn=3690 sieve=4190 ipsec-nat-t=4500 iax=4569 munin=4949 sip=5060 sip-tls=5061 \
    xmpp-client=5222 xmpp-server=5269 mdns=5353 postgresql=5432 nrpe=5666 amqps=5671 amqp=5672 x11=6000 \
    redis=6379 ircd=6667 ircs-u=6697 http-alt=8080 webcache=8080 puppet=8140 git=9418 zabbix-agent=10050 \
    zabbix-trapper=10051";

/// Returns the port of a common service name, such as `ssh`.
pub(super) fn parse_service_name(text: &str) -> Option<u128> {
    let (_, port): (&str, &str) =
        SERVICE_NAMES.split(' ').filter_map(|pair| pair.split_once('=')).find(|(name, _)| *name == text)?;
    port.parse().ok()
}

pub(super) fn parse_protocol(text: &str) -> Option<u128> {
    parse_byte_by_number_or_name(PROTOCOL_NAMES, text)
}

pub(super) fn parse_icmp_type(protocol: u128, text: &str) -> Option<u128> {
    parse_byte_by_number_or_name(if protocol == ICMP { ICMP_TYPE_NAMES } else { ICMPV6_TYPE_NAMES }, text)
}

pub(super) fn parse_tcp_flag(text: &str) -> Option<u128> {
    parse_byte_by_number_or_name(TCP_FLAG_NAMES, text)
}

/// Parses a byte value given as a number or as a name from a `name=value` list.
fn parse_byte_by_number_or_name(list: &str, text: &str) -> Option<u128> {
    let mut names = list.split(' ').filter_map(|pair| pair.split_once('='));
    let number = names.find(|(name, _)| name.eq_ignore_ascii_case(text)).map_or(text, |(_, number)| number);
    number.parse::<u8>().ok().map(u128::from)
}
