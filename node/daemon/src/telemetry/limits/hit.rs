//! The names and messages for a limit that a new flow has reached. `status`, the log, the journal and
//! `explain` all use the same words.

use crate::core::display::{l4_port_for_display, protocol_name};
use ipnet::IpNet;
use std::sync::Arc;
use tidegate_api::{LimitAction, format_count};
use tidegate_dataplane::engine::{DisplacementObstacle, LimitHit, LimitKind};
use tidegate_rules::{NamedLimit, Policy, SessionRate};

/// Replaces the name of a zone or limit that was removed from the policy after the hit.
const UNKNOWN_NAME: &str = "?";

/// A limit hit with the names that the policy gives to its zone and its limit.
#[derive(Clone, Debug)]
pub(crate) struct NamedHit {
    pub(super) hit: LimitHit,
    pub(super) zone_name: Arc<str>,
    /// The name of the `[[limit]]`, if the hit concerns one.
    pub(super) limit_name: Option<Arc<str>>,
    rate: Option<SessionRate>,
}

impl NamedHit {
    pub(crate) fn new(hit: LimitHit, policy: &Policy) -> NamedHit {
        let limit: Option<&NamedLimit> = hit.named_limit.and_then(|id| policy.find_named_limit(id));
        let name_or_unknown = |name: Option<&Arc<str>>| name.cloned().unwrap_or_else(|| UNKNOWN_NAME.into());
        NamedHit {
            hit,
            zone_name: name_or_unknown(policy.find_zone(hit.from_zone).map(|zone| &zone.name)),
            limit_name: hit.named_limit.map(|_| name_or_unknown(limit.map(|limit| &limit.name))),
            rate: limit.and_then(|limit| limit.new_per_source),
        }
    }

    /// Returns the stable name of the kind of limit, for JSON, metrics and log fields.
    pub(super) fn kind_name(&self) -> &'static str {
        self.hit.kind.into_str()
    }

    pub(crate) fn action(&self) -> LimitAction {
        match self.hit.kind {
            _ if self.hit.is_log_only => LimitAction::Logged,
            LimitKind::SynFlood => LimitAction::Challenged,
            _ => LimitAction::Refused,
        }
    }

    /// Returns true if the table is full for all hosts alike, so that the flow's source is not the cause.
    pub(super) fn is_full_table(&self) -> bool {
        matches!(self.hit.kind, LimitKind::TableFull | LimitKind::TableReserve)
    }

    /// Returns the count and the threshold, if the kind of limit has them.
    pub(super) fn count_and_threshold(&self) -> Option<(u32, u32)> {
        let has_count: bool = !self.is_full_table() && self.hit.kind != LimitKind::NatPortsExhausted;
        has_count.then_some((self.hit.count, self.hit.threshold))
    }

    /// Returns the counted address or IPv6 prefix, in the form that `tidegate block` accepts.
    pub(super) fn counted_address(&self) -> String {
        let prefix: IpNet = self.hit.counted_prefix();
        if self.counts_several_addresses() { prefix.to_string() } else { prefix.addr().to_string() }
    }

    fn counts_several_addresses(&self) -> bool {
        let prefix: IpNet = self.hit.counted_prefix();
        prefix.prefix_len() < prefix.max_prefix_len()
    }

    /// Describes the limit, the address that has reached it, and the count.
    pub(crate) fn describe(&self) -> String {
        let LimitHit { kind, count, threshold, tuple, .. }: LimitHit = self.hit;
        let address: String = self.counted_address();
        let source: String = format!("{address} in zone {}", self.zone_name);
        let obstacle: Option<DisplacementObstacle> = self.hit.displacement_obstacle;
        let fact: String = match kind {
            _ if obstacle == Some(DisplacementObstacle::FloodingSource) => format!(
                "the session table is full, and {source} has {}, so it may displace no idle session",
                format_count(count.into(), "unanswered flow")
            ),
            _ if obstacle == Some(DisplacementObstacle::LargeSource) => format!(
                "the session table is full, and {source} has {}, so it may displace only its own idle sessions",
                format_count(count.into(), "session")
            ),
            LimitKind::TableFull => "the session table is full".to_owned(),
            LimitKind::TableReserve => {
                "the session table is full, except for the slots reserved for rules with `critical = true`"
                    .to_owned()
            }
            LimitKind::SourceShare => format!(
                "the session table is filling up, and {source} has {}, while its fair share is {threshold}",
                format_count(count.into(), "session")
            ),
            LimitKind::DestinationShare => format!(
                "the session table is filling up, and the destination {address} has {}, while its fair \
                 share is {threshold}",
                format_count(count.into(), "session")
            ),
            LimitKind::NatPortShare => format!(
                "{source} uses {} towards {}, while its fair share is {threshold}",
                format_count(count.into(), "NAT port"),
                self.describe_service()
            ),
            LimitKind::NatPortsExhausted => {
                format!("all NAT ports towards {} are in use", self.describe_service())
            }
            LimitKind::SessionsPerSource => {
                format!("too many sessions from {source}: it has {count}, and the limit is {threshold}")
            }
            LimitKind::SessionsPerDestination => {
                format!("too many sessions to {address}: it has {count}, and the limit is {threshold}")
            }
            LimitKind::NewSessionRate => format!(
                "{source} opens new sessions faster than {}: it has used {count} of a burst of {threshold}",
                self.rate.map_or_else(|| "allowed".to_owned(), format_rate)
            ),
            LimitKind::SynFlood => format!(
                "SYN flood against {address} from zone {}: it has {}, and the threshold is {threshold}",
                self.zone_name,
                format_count(count.into(), "unfinished handshake")
            ),
        };
        let setting: String = self.setting().map_or(String::new(), |setting| format!(" ({setting})"));
        let prefix_note: String = match self.counts_several_addresses() {
            true => format!("; this is the count of the whole prefix, not of the host {}", tuple.src),
            false => String::new(),
        };
        let obstacle_note: &str = match obstacle {
            Some(DisplacementObstacle::NotInSync) => {
                "; no idle session is displaced until this node is in sync"
            }
            Some(DisplacementObstacle::Flood) => {
                "; no idle session is displaced, because too many flows are unanswered"
            }
            Some(DisplacementObstacle::NoIdleSession) => {
                "; no session is idle for long enough to be displaced"
            }
            _ => "",
        };
        format!("{fact}{setting}{prefix_note}{obstacle_note}")
    }

    /// Describes the server and port, for which a public address has a separate set of NAT ports.
    fn describe_service(&self) -> String {
        let LimitHit { tuple, .. }: LimitHit = self.hit;
        let port: String =
            l4_port_for_display(&tuple, tuple.dst_port).map_or(String::new(), |port| format!(" port {port}"));
        format!("{} ({}{port})", tuple.dst, protocol_name(tuple.protocol))
    }

    /// Names the setting that determines the limit, if there is one.
    fn setting(&self) -> Option<String> {
        if let Some(name) = &self.limit_name {
            return Some(format!("`{}` of limit {name}", self.kind_name()));
        }
        let key: &str = match self.hit.kind {
            _ if matches!(
                self.hit.displacement_obstacle,
                Some(DisplacementObstacle::FloodingSource | DisplacementObstacle::LargeSource)
            ) =>
            {
                "aging.displace_idle"
            }
            LimitKind::TableFull => "table.capacity",
            LimitKind::TableReserve => "limits.reserve_percent",
            LimitKind::SourceShare | LimitKind::DestinationShare | LimitKind::NatPortShare => {
                "limits.fair_share"
            }
            LimitKind::SessionsPerSource => "limits.sessions_per_source",
            _ => return None,
        };
        Some(format!("`{key}`"))
    }

    /// Tells the operator what to do next.
    pub(crate) fn next_step(&self) -> String {
        let address: String = self.counted_address();
        let remedy: &str = match self.hit.kind {
            _ if self.hit.is_log_only => {
                return "to enforce the limit, remove `log_only` from it".to_owned();
            }
            LimitKind::SynFlood => {
                return "clients that answer the challenge can still connect".to_owned();
            }
            LimitKind::TableFull
            | LimitKind::TableReserve
            | LimitKind::SourceShare
            | LimitKind::DestinationShare => "raise `table.capacity`",
            LimitKind::NatPortShare | LimitKind::NatPortsExhausted => "add public NAT addresses",
            LimitKind::SessionsPerSource | LimitKind::SessionsPerDestination | LimitKind::NewSessionRate => {
                "raise the limit"
            }
        };
        if self.is_full_table() {
            format!("run `tidegate top --by source` to find the hosts with the most sessions, or {remedy}")
        } else if self.hit.kind.is_per_destination() {
            format!(
                "run `tidegate top --by source --destination-prefix {address}` to find the sources, or {remedy}"
            )
        } else {
            format!(
                "if the traffic is unwanted, run `tidegate block {address} --for 10m`; otherwise {remedy}"
            )
        }
    }
}

fn format_rate(rate: SessionRate) -> String {
    format!("{} per {}", rate.sessions, if rate.period_s == 1 { "second" } else { "minute" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{limit_hit, policy_with_named_limit};
    use tidegate_rules::LimitId;

    fn named(hit: LimitHit) -> NamedHit {
        NamedHit::new(hit, &policy_with_named_limit())
    }

    fn of_limit_public(kind: LimitKind) -> LimitHit {
        LimitHit { named_limit: Some(LimitId::from_name("public")), ..limit_hit(kind, "10.0.0.7") }
    }

    #[test]
    fn message_names_address_count_and_setting() {
        let unnamed = |kind| limit_hit(kind, "10.0.0.7");
        let (source, destination) = ("10.0.0.7 in zone outside", "10.1.0.2");
        for (hit, address, setting) in [
            (unnamed(LimitKind::SourceShare), source, "(`limits.fair_share`)"),
            (unnamed(LimitKind::DestinationShare), destination, "(`limits.fair_share`)"),
            (unnamed(LimitKind::NatPortShare), source, "(`limits.fair_share`)"),
            (unnamed(LimitKind::SessionsPerSource), source, "(`limits.sessions_per_source`)"),
            (of_limit_public(LimitKind::SessionsPerSource), source, "`sessions_per_source` of limit public"),
            (
                of_limit_public(LimitKind::SessionsPerDestination),
                destination,
                "`sessions_per_destination` of",
            ),
            (of_limit_public(LimitKind::NewSessionRate), "faster than 50 per second", "`new_per_source` of"),
            (of_limit_public(LimitKind::SynFlood), destination, "`syn_flood` of limit public"),
        ] {
            let text = named(hit).describe();
            assert!([address, setting, "201", "200"].iter().all(|part| text.contains(part)), "{text}");
            assert!(!text.contains("whole prefix"), "{text}");
        }
        assert_eq!(
            named(unnamed(LimitKind::NatPortsExhausted)).describe(),
            "all NAT ports towards 10.1.0.2 (tcp port 22) are in use"
        );
    }

    #[test]
    fn prefix_count_is_not_attributed_to_host() {
        let hit =
            named(LimitHit { ipv6_prefix_len: 64, ..limit_hit(LimitKind::SessionsPerSource, "2001:db8::7") });
        let text = hit.describe();
        assert!(
            text.contains("from 2001:db8::/64 in") && text.ends_with("not of the host 2001:db8::7"),
            "{text}"
        );
        assert!(hit.next_step().contains("`tidegate block 2001:db8::/64 --for 10m`"));
    }

    #[test]
    fn block_is_suggested_only_for_the_cause() {
        // Fails if the operator is told to block the target of a flood, or a victim of a full table.
        let suggests_block = |kind| named(limit_hit(kind, "10.0.0.7")).next_step().contains("tidegate block");
        assert!([LimitKind::SourceShare, LimitKind::NatPortShare].into_iter().all(suggests_block));
        let others = [
            LimitKind::TableFull,
            LimitKind::TableReserve,
            LimitKind::DestinationShare,
            LimitKind::NatPortsExhausted,
            LimitKind::SynFlood,
        ];
        assert!(!others.into_iter().any(suggests_block));
    }

    #[test]
    fn removed_limit_is_not_mistaken_for_global_limit() {
        let named_limit = Some(LimitId::from_name("removed"));
        let hit = named(LimitHit { named_limit, ..limit_hit(LimitKind::SessionsPerSource, "10.0.0.7") });
        assert!(hit.describe().ends_with("of limit ?)"), "{}", hit.describe());
    }
}
