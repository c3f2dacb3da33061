//! Parses policy routing rules (`ip rule`), which select the table for a route lookup.

use super::kernel::{KernelRule, RuleAction};
use super::kernel_route::RT_TABLE_MAIN;
use super::route_dump;
use super::route_parser::remove_attribute;
use super::rule_text::{self, TableNames};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rtnetlink::packet_core::Parseable;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::RulePortRange;
use rtnetlink::packet_route::rule::{
    RuleAction as Action, RuleAttribute, RuleFlags, RuleMessage, RuleMessageBuffer,
};
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use tidegate_dataplane::route::{PortSelector, TransportSelector};

/// A change during a dump can hide another rule, so the rules are read up to this many times, until two dumps agree.
const DUMPS_MAX: usize = 4;
const FRA_TUN_ID: u16 = 12;

/// Returns a rule that matches every packet of one family. `default_prefix` is that family's default prefix.
pub(super) fn match_all_rule(default_prefix: IpNet, action: RuleAction) -> KernelRule {
    KernelRule {
        priority: 0,
        from: default_prefix,
        to: default_prefix,
        input_interface: None,
        is_detached: false,
        transport: None,
        mark: None,
        text: Arc::default(),
        inverted: false,
        never_matches: false,
        is_l3mdev: false,
        unsupported_selectors: String::new(),
        suppress_prefix_len: None,
        action,
    }
}

fn parse_rule(payload: &[u8], table_names: &TableNames) -> Option<KernelRule> {
    // The netlink library fails on a tunnel ID.
    let (bytes, tunnel_id) = remove_attribute(payload, FRA_TUN_ID)?;
    let tunnel_id: Option<u64> = tunnel_id.and_then(|it| it.first_chunk().copied()).map(u64::from_be_bytes);
    let message: &RuleMessage = &RuleMessage::parse(&RuleMessageBuffer::new(&bytes)).ok()?;
    let header = &message.header;
    let default_prefix = match header.family {
        AddressFamily::Inet => IpNet::from(Ipv4Net::default()),
        AddressFamily::Inet6 => IpNet::from(Ipv6Net::default()),
        _ => return None,
    };
    let mut rule = match_all_rule(default_prefix, RuleAction::Unsupported);
    rule.inverted = header.flags.contains(RuleFlags::Invert);
    rule.is_detached = header.flags.contains(RuleFlags::IifDetached);
    let mut table = u32::from(header.table);
    let (mut fwmark, mut fwmask): (u32, u32) = (0, 0);
    let mut transport = TransportSelector::default();
    let port_selector = |range: &RulePortRange, side: usize| PortSelector {
        first: range.start,
        last: range.end,
        mask: rule_text::port_mask(message, side),
    };
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Table(table_id) => table = *table_id,
            RuleAttribute::Source(ip) => rule.from = IpNet::new(*ip, header.src_len).ok()?,
            RuleAttribute::Destination(ip) => rule.to = IpNet::new(*ip, header.dst_len).ok()?,
            RuleAttribute::Iifname(name) => rule.input_interface = Some(name.clone()),
            RuleAttribute::SuppressPrefixLen(length) => rule.suppress_prefix_len = u8::try_from(*length).ok(),
            RuleAttribute::FwMark(value) => fwmark = *value,
            RuleAttribute::FwMask(mask) => fwmask = *mask,
            // Only locally generated packets have an output interface before the lookup.
            RuleAttribute::Oifname(_) => rule.never_matches = true,
            // Forwarded packets are matched as UID 0.
            RuleAttribute::UidRange(range) => rule.never_matches |= range.start > 0,
            RuleAttribute::L3MDev(vrf) => rule.is_l3mdev = *vrf,
            RuleAttribute::IpProtocol(protocol) => transport.protocol = Some(u8::from(*protocol)),
            RuleAttribute::SourcePortRange(range) => transport.ports[0] = port_selector(range, 0),
            RuleAttribute::DestinationPortRange(range) => transport.ports[1] = port_selector(range, 1),
            _ => {}
        }
    }
    rule.transport = (transport != TransportSelector::default()).then_some(transport);
    rule.mark = (fwmask != 0).then_some((fwmark & fwmask, fwmask));
    rule.unsupported_selectors = rule_text::unsupported_selectors(message);
    rule.text = rule_text::describe(message, &rule, tunnel_id, table_names).into();
    // Forwarded packets have no tunnel ID.
    rule.never_matches |= rule.is_l3mdev || tunnel_id.is_some();
    rule.action = match header.action {
        // The l3mdev rule has no table. `vrf_drop_rules` handles the interfaces in a VRF instead.
        Action::ToTable => RuleAction::Lookup(table),
        Action::Nop => RuleAction::Nop,
        Action::Blackhole => RuleAction::Blackhole,
        Action::Unreachable => RuleAction::Unreachable,
        Action::Prohibit => RuleAction::Prohibit,
        _ => RuleAction::Unsupported,
    };
    Some(rule)
}

/// Reads all routing rules in order, IPv4 first.
pub(super) async fn read_rules() -> io::Result<Vec<KernelRule>> {
    tokio::task::spawn_blocking(|| {
        let table_names: TableNames = rule_text::read_table_names();
        let mut rules: Vec<KernelRule> = Vec::new();
        for _ in 0..DUMPS_MAX {
            if std::mem::replace(&mut rules, dump_rules(&table_names)?) == rules {
                break;
            }
        }
        Ok(rules)
    })
    .await?
}

fn dump_rules(table_names: &TableNames) -> io::Result<Vec<KernelRule>> {
    let mut rules: Vec<KernelRule> = Vec::new();
    for (family, default_prefix) in
        [(AddressFamily::Inet, Ipv4Net::default().into()), (AddressFamily::Inet6, Ipv6Net::default().into())]
    {
        match route_dump::for_each_rule(family, |payload| rules.extend(parse_rule(payload, table_names))) {
            // A kernel without policy routing for this family has a single table.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
                rules.push(match_all_rule(default_prefix, RuleAction::Lookup(RT_TABLE_MAIN)));
            }
            result => result?,
        }
    }
    Ok(rules)
}
