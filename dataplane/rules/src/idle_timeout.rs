//! Selects a flow's idle timeout class, in the order of precedence of F5.

use crate::addr::{Tuple, proto};
use crate::model::{PolicyFile, SessionTtlPortEntry};
use crate::names::{IdsExhausted, NameRegistry, TimeoutClassId};
use crate::objects::{ConfiguredIdleTimeout, PortRange};
use crate::timeouts::{TimeoutClass, TimeoutSource};

/// The protocols that have ports, and to which `[[session_ttl.port]]` entries with a port range apply (F2).
pub const PROTOCOLS_WITH_PORTS: [u8; 3] = [proto::TCP, proto::UDP, proto::SCTP];

/// The timeouts that a flow gets from its rule and application. Each has its own level in the timeout
/// precedence (F5).
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct TimeoutOverrides {
    /// The `inactivity_timeout` of an application defined in the policy.
    pub(crate) custom_application_timeout: Option<TimeoutClassId>,
    /// The rule's `session_ttl`.
    pub(crate) rule_session_ttl: Option<TimeoutClassId>,
    /// The timeout of a predefined application.
    pub(crate) predefined_application_timeout: Option<TimeoutClassId>,
}

/// Consecutive destination port ranges in ascending order, each as its first port and its class.
type TimeoutClassByPort = Box<[(u16, Option<TimeoutClassId>)]>;

/// The idle timeouts that depend only on protocol and destination port: those of `[session_ttl]` and the
/// protocol defaults of `[timeouts]`.
#[derive(Debug)]
pub(crate) struct SessionTtlTable {
    /// One table for each of [`PROTOCOLS_WITH_PORTS`].
    port_tables_by_protocol: [TimeoutClassByPort; 3],
    /// Classes for protocols without ports, indexed by protocol number.
    portless_class_by_protocol: Box<[Option<TimeoutClassId>]>,
    default_timeout_class: Option<TimeoutClassId>,
    tcp_default_class: TimeoutClassId,
    udp_default_class: TimeoutClassId,
    icmp_default_class: TimeoutClassId,
    sctp_default_class: TimeoutClassId,
    other_protocols_timeout_class: TimeoutClassId,
}

impl SessionTtlTable {
    pub(crate) fn new(file: &PolicyFile, names: &mut NameRegistry) -> Result<Self, IdsExhausted> {
        let entries = &file.session_ttl.port_entries;
        let classes = entries
            .iter()
            .map(|e| names.intern_class(timeout_class(e.timeout, TimeoutSource::SessionTtlPortEntry(e.id))))
            .collect::<Result<Vec<_>, _>>()?;
        let mut default_class =
            |s| names.intern_class(timeout_class(ConfiguredIdleTimeout::Seconds(s), TimeoutSource::Protocol));
        let t = &file.timeouts;
        Ok(SessionTtlTable {
            port_tables_by_protocol: PROTOCOLS_WITH_PORTS.map(|p| build_port_table(entries, &classes, p)),
            portless_class_by_protocol: (0..=u8::MAX)
                .map(|p| class_for_portless_protocol(entries, &classes, p))
                .collect(),
            tcp_default_class: default_class(t.tcp_s)?,
            udp_default_class: default_class(t.udp_s)?,
            icmp_default_class: default_class(t.icmp_s)?,
            sctp_default_class: default_class(t.sctp_s)?,
            other_protocols_timeout_class: default_class(t.other_s)?,
            default_timeout_class: file
                .session_ttl
                .default
                .map(|ttl| names.intern_class(timeout_class(ttl, TimeoutSource::SessionTtlDefault)))
                .transpose()?,
        })
    }

    /// Returns all classes in the table.
    pub(crate) fn timeout_classes(&self) -> impl Iterator<Item = TimeoutClassId> {
        let ports = self
            .port_tables_by_protocol
            .iter()
            .flat_map(|table| table.iter().filter_map(|(_, class)| *class));
        let rest = [
            self.tcp_default_class,
            self.udp_default_class,
            self.icmp_default_class,
            self.sctp_default_class,
            self.other_protocols_timeout_class,
        ];
        ports
            .chain(self.portless_class_by_protocol.iter().copied().flatten())
            .chain(self.default_timeout_class)
            .chain(rest)
    }

    /// Returns the timeout class of a flow (F5). `tuple` is the original direction.
    #[inline]
    pub(crate) fn class_for_flow(&self, tuple: &Tuple, overrides: TimeoutOverrides) -> TimeoutClassId {
        overrides
            .custom_application_timeout
            .or(overrides.rule_session_ttl)
            .or_else(|| self.port_entry_class(tuple))
            .or_else(|| {
                self.default_timeout_class.filter(|_| matches!(tuple.protocol, proto::TCP | proto::SCTP))
            })
            .or(overrides.predefined_application_timeout)
            .unwrap_or_else(|| self.protocol_timeout_class(tuple.protocol))
    }

    /// Returns the class of the `[[session_ttl.port]]` entry for the destination port of the original
    /// direction (F2 to F4).
    #[inline]
    fn port_entry_class(&self, tuple: &Tuple) -> Option<TimeoutClassId> {
        let Some(i) = PROTOCOLS_WITH_PORTS.iter().position(|p| *p == tuple.protocol) else {
            return self.portless_class_by_protocol[usize::from(tuple.protocol)];
        };
        let table = &self.port_tables_by_protocol[i];
        let after = table.partition_point(|(first, _)| *first <= tuple.dst_port);
        after.checked_sub(1).and_then(|at| table[at].1)
    }

    /// Returns the default class of a protocol (J2).
    pub(crate) fn protocol_timeout_class(&self, protocol: u8) -> TimeoutClassId {
        match protocol {
            proto::TCP => self.tcp_default_class,
            proto::UDP => self.udp_default_class,
            proto::ICMP | proto::ICMPV6 => self.icmp_default_class,
            proto::SCTP => self.sctp_default_class,
            _ => self.other_protocols_timeout_class,
        }
    }
}

/// Creates a timeout class without a specific aggressive-ageing cutoff.
pub(crate) fn timeout_class(timeout: ConfiguredIdleTimeout, source: TimeoutSource) -> TimeoutClass {
    TimeoutClass { timeout_ms: timeout.timeout_ms(), source, early_ageout_cutoff: None }
}

/// Returns the sort key of a `[[session_ttl.port]]` entry, where a lower key takes precedence (F4): a
/// specific protocol first, then the narrower port range, then the lower ID. An entry without ports counts as
/// the widest possible range.
pub fn port_ttl_precedence_key(entry: &SessionTtlPortEntry) -> (bool, u32, u16) {
    (entry.protocol == 0, entry.ports.unwrap_or(PortRange::ALL).port_count(), entry.id)
}

/// Builds the port table of a protocol. Entries are applied from lowest to highest precedence, each
/// overwriting the earlier ones.
fn build_port_table(
    entries: &[SessionTtlPortEntry],
    classes: &[TimeoutClassId],
    protocol: u8,
) -> TimeoutClassByPort {
    let mut covering: Vec<_> =
        entries.iter().zip(classes).filter(|(e, _)| e.protocol == protocol || e.protocol == 0).collect();
    if covering.is_empty() {
        return TimeoutClassByPort::default();
    }
    covering.sort_by_key(|(e, _)| std::cmp::Reverse(port_ttl_precedence_key(e)));
    let mut class_by_port: Vec<Option<TimeoutClassId>> = vec![None; 1 << 16];
    for (entry, class) in covering {
        let ports = entry.ports.unwrap_or(PortRange::ALL);
        class_by_port[usize::from(ports.first)..=usize::from(ports.last)].fill(Some(*class));
    }
    let mut table: Vec<(u16, Option<TimeoutClassId>)> = Vec::new();
    for (port, class) in class_by_port.into_iter().enumerate() {
        if table.last().is_none_or(|(_, previous)| *previous != class) {
            table.push((port as u16, class));
        }
    }
    table.into()
}

/// Returns the class for a protocol without ports. Only entries without a port range can apply.
fn class_for_portless_protocol(
    entries: &[SessionTtlPortEntry],
    classes: &[TimeoutClassId],
    protocol: u8,
) -> Option<TimeoutClassId> {
    entries
        .iter()
        .zip(classes)
        .filter(|(e, _)| e.ports.is_none() && (e.protocol == protocol || e.protocol == 0))
        .min_by_key(|(e, _)| port_ttl_precedence_key(e))
        .map(|(_, class)| *class)
}
