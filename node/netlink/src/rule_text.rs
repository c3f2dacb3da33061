//! Describes a routing rule as `ip rule` prints it.

use super::kernel::KernelRule;
use ipnet::IpNet;
use rtnetlink::packet_core::{DefaultNla, Nla};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use std::collections::BTreeMap;

const FRA_DSCP: u16 = 25;
const FRA_FLOWLABEL: u16 = 26;
const FRA_FLOWLABEL_MASK: u16 = 27;
/// FRA_SPORT_MASK and FRA_DPORT_MASK.
const FRA_PORT_MASKS: [u16; 2] = [28, 29];
const FRA_DSCP_MASK: u16 = 30;
const PROTOCOL_NAMES: [(u8, &str); 8] = [
    (1, "icmp"),
    (6, "tcp"),
    (17, "udp"),
    (47, "gre"),
    (50, "esp"),
    (51, "ah"),
    (58, "ipv6-icmp"),
    (132, "sctp"),
];

pub(super) type TableNames = BTreeMap<u32, String>;

/// Reads the names that the operator has given to routing tables.
pub(super) fn read_table_names() -> TableNames {
    let drop_ins =
        std::fs::read_dir("/etc/iproute2/rt_tables.d").into_iter().flatten().flatten().map(|it| it.path());
    let files = drop_ins
        .filter(|it| it.extension().is_some_and(|it| it == "conf"))
        .chain(["/etc/iproute2/rt_tables".into()]);
    let mut names: TableNames =
        [(253, "default"), (254, "main"), (255, "local")].map(|(id, name)| (id, name.to_owned())).into();
    for text in files.filter_map(|path| std::fs::read_to_string(path).ok()) {
        let lines = text.lines().map(str::split_whitespace);
        names.extend(
            lines.filter_map(|mut words| Some((words.next()?.parse().ok()?, words.next()?.to_owned()))),
        );
    }
    names
}

pub(super) fn describe(
    message: &RuleMessage,
    rule: &KernelRule,
    tunnel_id: Option<u64>,
    table_names: &TableNames,
) -> String {
    let prefix = |net: IpNet| match net.prefix_len() {
        0 => "all".to_owned(),
        len if len == net.max_prefix_len() => net.addr().to_string(),
        _ => net.to_string(),
    };
    let ports = |RulePortRange { start, end }: RulePortRange, side: usize| match port_mask(message, side) {
        u16::MAX if start == end => start.to_string(),
        u16::MAX => format!("{start}-{end}"),
        mask => format!("{start:#x}/{mask:#x}"),
    };
    // Each part has its position in the line.
    let mut parts: Vec<(u8, String)> = unsupported_parts(message);
    parts.push((
        0,
        format!("{}: {}from {}", rule.priority, if rule.inverted { "not " } else { "" }, prefix(rule.from)),
    ));
    parts.extend(rule.mark.map(|(value, mask)| (3, format!("fwmark {}", masked(value, mask, u32::MAX)))));
    parts.extend(tunnel_id.map(|id| (10, format!("tun_id {id}"))));
    parts.extend(rule.suppress_prefix_len.map(|len| (12, format!("suppress_prefixlength {len}"))));
    parts.extend(message.attributes.iter().filter_map(|attribute| {
        Some(match attribute {
            RuleAttribute::Destination(_) => (1, format!("to {}", prefix(rule.to))),
            RuleAttribute::Iifname(name) => (4, format!("iif {name}")),
            RuleAttribute::Oifname(name) => (5, format!("oif {name}")),
            RuleAttribute::L3MDev(true) => (6, "lookup [l3mdev-table]".to_owned()),
            RuleAttribute::UidRange(range) => (7, format!("uidrange {}-{}", range.start, range.end)),
            RuleAttribute::IpProtocol(protocol) => {
                (8, format!("ipproto {}", protocol_name(u8::from(*protocol))))
            }
            RuleAttribute::SourcePortRange(range) => (9, format!("sport {}", ports(*range, 0))),
            RuleAttribute::DestinationPortRange(range) => (10, format!("dport {}", ports(*range, 1))),
            RuleAttribute::Table(id @ 1..) => {
                (11, format!("lookup {}", table_names.get(id).unwrap_or(&id.to_string())))
            }
            RuleAttribute::Goto(priority) => (14, format!("goto {priority}")),
            _ => return None,
        })
    }));
    if !matches!(message.header.action, RuleAction::ToTable | RuleAction::Goto) {
        parts.push((14, format!("{:?}", message.header.action).to_lowercase()));
    }
    join(parts)
}

/// Returns the selectors that the dataplane cannot evaluate.
pub(super) fn unsupported_selectors(message: &RuleMessage) -> String {
    join(unsupported_parts(message))
}

/// Returns the mask of the source port (`side` 0) or the destination port (1).
pub(super) fn port_mask(message: &RuleMessage, side: usize) -> u16 {
    find_value(message, FRA_PORT_MASKS[side]).map_or(u16::MAX, u16::from_ne_bytes)
}

fn unsupported_parts(message: &RuleMessage) -> Vec<(u8, String)> {
    let byte = |kind: u16| find_value(message, kind).map_or(0x3f, |[value]| u32::from(value));
    let label = |kind: u16| find_value(message, kind).map_or(0, u32::from_be_bytes);
    let attributes = message.attributes.iter().filter_map(|attribute| match attribute {
        RuleAttribute::SuppressIfGroup(group) if *group != u32::MAX => {
            Some((13, format!("suppress_ifgroup {group}")))
        }
        RuleAttribute::Other(other) => match other.kind() {
            FRA_DSCP => Some((15, format!("dscp {}", masked(byte(FRA_DSCP), byte(FRA_DSCP_MASK), 0x3f)))),
            FRA_FLOWLABEL => Some((
                16,
                format!("flowlabel {}", masked(label(FRA_FLOWLABEL), label(FRA_FLOWLABEL_MASK), 0xf_ffff)),
            )),
            FRA_FLOWLABEL_MASK..=FRA_DSCP_MASK => None,
            kind => Some((17, format!("attribute {kind} {:02x?}", value_of(other)))),
        },
        _ => None,
    });
    attributes
        .chain((message.header.tos != 0).then(|| (2, format!("tos {:#04x}", message.header.tos))))
        .collect()
}

fn join(mut parts: Vec<(u8, String)>) -> String {
    parts.sort();
    parts.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(" ")
}

fn masked(value: u32, mask: u32, full_mask: u32) -> String {
    let value: String = if value == 0 { "0".to_owned() } else { format!("{value:#x}") };
    if mask == full_mask { value } else { format!("{value}/{mask:#x}") }
}

fn protocol_name(number: u8) -> String {
    PROTOCOL_NAMES
        .iter()
        .find(|(it, _)| *it == number)
        .map_or(number.to_string(), |(_, name)| (*name).to_owned())
}

/// Returns the value of an attribute that the netlink library does not know.
fn find_value<const BYTES: usize>(message: &RuleMessage, kind: u16) -> Option<[u8; BYTES]> {
    message.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Other(other) if other.kind() == kind => value_of(other).try_into().ok(),
        _ => None,
    })
}

fn value_of(attribute: &DefaultNla) -> Vec<u8> {
    let mut bytes: Vec<u8> = vec![0; attribute.value_len()];
    attribute.emit_value(&mut bytes);
    bytes
}
