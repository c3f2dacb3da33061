//! Parses policy routing rules (`ip rule`), which select the table for a route lookup.

use super::kernel::{KernelRule, RuleAction};
use super::kernel_route::RT_TABLE_MAIN;
use super::rule_text::{self, TableNames};
use crate::error::MirrorError;
use futures::TryStreamExt;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rtnetlink::IpVersion;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::RulePortRange;
use rtnetlink::packet_route::rule::{RuleAction as Action, RuleAttribute, RuleFlags, RuleMessage};
use rustix::io::Errno;
use std::sync::Arc;
use tidegate_dataplane::route::{PortSelector, TransportSelector};

/// A change during a dump can hide another rule, so the rules are read up to this many times, until two dumps agree.
const DUMPS_MAX: usize = 4;

/// Returns a rule that matches every packet of one family. `default_prefix` is that family's default prefix.
pub(super) fn match_all_rule(default_prefix: IpNet, action: RuleAction) -> KernelRule {
    KernelRule {
        priority: 0,
        from: default_prefix,
        to: default_prefix,
        input_interface: None,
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

/// Returns the implicit rule of a kernel without policy routing.
fn main_table_rule(version: &IpVersion) -> KernelRule {
    let default_prefix = match version {
        IpVersion::V4 => IpNet::from(Ipv4Net::default()),
        IpVersion::V6 => IpNet::from(Ipv6Net::default()),
    };
    match_all_rule(default_prefix, RuleAction::Lookup(RT_TABLE_MAIN))
}

/// Parses an IPv4 or IPv6 rule. Returns `None` for other families.
fn parse_rule(message: &RuleMessage, table_names: &TableNames) -> Option<KernelRule> {
    let header = &message.header;
    let default_prefix = match header.family {
        AddressFamily::Inet => IpNet::from(Ipv4Net::default()),
        AddressFamily::Inet6 => IpNet::from(Ipv6Net::default()),
        _ => return None,
    };
    let mut rule = match_all_rule(default_prefix, RuleAction::Unsupported);
    rule.inverted = header.flags.contains(RuleFlags::Invert);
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
            // Only locally generated packets have an output interface before the lookup, and forwarded
            // packets have no tunnel id.
            RuleAttribute::Oifname(_) | RuleAttribute::TunId(_) => rule.never_matches = true,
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
    rule.text = rule_text::describe(message, &rule, table_names).into();
    rule.never_matches |= rule.is_l3mdev;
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
pub(super) async fn read_rules(dump_handle: &rtnetlink::Handle) -> Result<Vec<KernelRule>, MirrorError> {
    let table_names: TableNames = rule_text::read_table_names();
    let mut rules: Vec<KernelRule> = Vec::new();
    for _ in 0..DUMPS_MAX {
        if std::mem::replace(&mut rules, dump_rules(dump_handle, &table_names).await?) == rules {
            break;
        }
    }
    Ok(rules)
}

async fn dump_rules(
    dump_handle: &rtnetlink::Handle,
    table_names: &TableNames,
) -> Result<Vec<KernelRule>, MirrorError> {
    let mut kernel_rules = Vec::new();
    for version in [IpVersion::V4, IpVersion::V6] {
        let request = dump_handle.rule().get(version.clone());
        let result: Result<Vec<RuleMessage>, _> = request.execute().try_collect().await;
        match result {
            Ok(messages) => kernel_rules.extend(messages.iter().filter_map(|it| parse_rule(it, table_names))),
            // A kernel without policy routing for this family has a single table.
            Err(rtnetlink::Error::NetlinkError(error))
                if error.raw_code() == -Errno::AFNOSUPPORT.raw_os_error() =>
            {
                kernel_rules.push(main_table_rule(&version));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(kernel_rules)
}
