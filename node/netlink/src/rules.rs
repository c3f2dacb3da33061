//! Parses policy routing rules (`ip rule`), which select the table for a route lookup.

use super::kernel::{KernelRule, RuleAction};
use super::routes::MAIN;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rtnetlink::IpVersion;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::{RuleAction as Action, RuleAttribute, RuleFlags, RuleMessage};
use std::fmt::Write as _;

/// Returns a rule that matches every packet of one family. `any` is that family's default prefix.
fn all(any: IpNet, action: RuleAction) -> KernelRule {
    KernelRule {
        priority: 0,
        from: any,
        to: any,
        input: None,
        not: false,
        never: false,
        vrf: false,
        unknown: String::new(),
        longer_than: None,
        action,
    }
}

/// Returns the implicit rule of a kernel without policy routing.
pub(super) fn main_only(version: &IpVersion) -> KernelRule {
    let any = match version {
        IpVersion::V4 => IpNet::from(Ipv4Net::default()),
        IpVersion::V6 => IpNet::from(Ipv6Net::default()),
    };
    all(any, RuleAction::Ask(MAIN))
}

/// Parses an IPv4 or IPv6 rule. Returns `None` for other families.
pub(super) fn rule(message: &RuleMessage) -> Option<KernelRule> {
    let header = &message.header;
    let any = match header.family {
        AddressFamily::Inet => IpNet::from(Ipv4Net::default()),
        AddressFamily::Inet6 => IpNet::from(Ipv6Net::default()),
        _ => return None,
    };
    let mut rule = all(any, RuleAction::NotFollowed);
    rule.not = header.flags.contains(RuleFlags::Invert);
    let mut table = u32::from(header.table);
    let mut unknown = String::new();
    let mut mark = (0, u32::MAX);
    if header.tos != 0 {
        let _ = write!(unknown, " tos {:#x}", header.tos);
    }
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Table(long) => table = *long,
            RuleAttribute::Source(ip) => rule.from = IpNet::new(*ip, header.src_len).ok()?,
            RuleAttribute::Destination(ip) => rule.to = IpNet::new(*ip, header.dst_len).ok()?,
            RuleAttribute::Iifname(name) => rule.input = Some(name.clone()),
            RuleAttribute::SuppressPrefixLen(length) => rule.longer_than = u8::try_from(*length).ok(),
            RuleAttribute::FwMark(value) => mark.0 = *value,
            RuleAttribute::FwMask(mask) => mark.1 = *mask,
            // Only locally generated packets have an output interface before the lookup, and forwarded
            // packets have no tunnel id.
            RuleAttribute::Oifname(_) | RuleAttribute::TunId(_) => rule.never = true,
            // Forwarded packets are matched as UID 0.
            RuleAttribute::UidRange(range) => rule.never |= range.start > 0,
            RuleAttribute::L3MDev(vrf) => rule.vrf = *vrf,
            RuleAttribute::IpProtocol(protocol) => {
                let _ = write!(unknown, " ipproto {}", i32::from(*protocol));
            }
            RuleAttribute::SourcePortRange(range) => {
                let _ = write!(unknown, " sport {}-{}", range.start, range.end);
            }
            RuleAttribute::DestinationPortRange(range) => {
                let _ = write!(unknown, " dport {}-{}", range.start, range.end);
            }
            RuleAttribute::SuppressIfGroup(group) if *group != u32::MAX => {
                let _ = write!(unknown, " suppress_ifgroup {group}");
            }
            RuleAttribute::Other(other) => {
                let _ = write!(unknown, " {other:?}");
            }
            _ => {}
        }
    }
    if mark != (0, u32::MAX) && mark.1 != 0 {
        let _ = write!(unknown, " fwmark {:#x}/{:#x}", mark.0, mark.1);
    }
    unknown.trim_start().clone_into(&mut rule.unknown);
    rule.never |= rule.vrf;
    rule.action = match header.action {
        // The l3mdev rule has no table. `vrf_rules` handles the interfaces in a VRF instead.
        Action::ToTable => RuleAction::Ask(table),
        Action::Nop => RuleAction::Nothing,
        Action::Blackhole => RuleAction::Blackhole,
        Action::Unreachable => RuleAction::Unreachable,
        Action::Prohibit => RuleAction::Prohibit,
        _ => RuleAction::NotFollowed,
    };
    Some(rule)
}
