//! Plausibility checks for the replication records received from a peer.

use super::{BatchReaderConfig, Doubt, dictionary::Dictionary};
use crate::replication::record::{
    CopyRecord, EndRecord, GateRecord, KeptRecord, OutsideRecord, QuestionRecord, TupleRecord,
};
use crate::replication::shard::Item;
use tidegate_dataplane::addr::{Addr, Tuple, is_icmp_query_port, proto};
use tidegate_dataplane::engine::Question;
use tidegate_dataplane::packet::is_routed_group;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::copy::{Birth, EndNote, GateNote, KeptTimeout, SessionCopy, TranslatedEnds};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::{SessionId, WingFacts};
use tidegate_dataplane::session::tcp::fact;
use tidegate_dataplane::time::Now;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;

/// Tolerance when comparing ages between nodes. A record can be queued in transit, and the ages in it do not
/// advance meanwhile.
const SLACK_MS: u64 = 10_000;
/// Upper bound for the lifetime of a session: ten years, longer than any node's uptime.
const LIFE_MS_MAX: u64 = 10 * 365 * 86_400_000;
/// Upper bound for a session's average packet rate: 100 million packets per second.
const PACKETS_PER_MS_MAX: u64 = 100_000;
/// Minimum and maximum size of an IP packet: a bare IPv4 header, and an IPv6 header with a 65,535-byte
/// payload.
const PACKET_BYTES: (u64, u64) = (20, 65_575);
/// Largest window that TCP can advertise (RFC 7323 section 2.3).
const WINDOW_MAX: u32 = 65_535 << 14;

/// Validates the records of one stream and converts them from their wire form.
#[derive(Debug)]
pub(super) struct Judge {
    sender: Boot,
    me: Boot,
    uptime_ms: u64,
    up_at: Now,
    now: Now,
}

impl Judge {
    pub(super) fn new(config: &BatchReaderConfig) -> Self {
        let BatchReaderConfig { sender, me, uptime_ms, up_at, .. } = *config;
        Judge { sender, me, uptime_ms, up_at, now: up_at }
    }

    pub(super) fn set_now(&mut self, now: Now) {
        self.now = now;
    }

    pub(super) fn copy<A>(
        &self,
        tuple: Tuple,
        record: &CopyRecord<A>,
        names: &Dictionary,
    ) -> Result<(Tuple, Item), Doubt> {
        let CopyRecord { head, facts, sighted, supersedes, parent, outside, counts, .. } = *record;
        let id = SessionId::from(head.id);
        let (age_ms, created_age_ms) = (head.age_ms.get(), head.created_age_ms.get());
        if u64::from(age_ms) > created_age_ms.saturating_add(SLACK_MS) || created_age_ms > LIFE_MS_MAX {
            return Err(Doubt::Age);
        }
        self.identity(id, created_age_ms)?;
        if supersedes == Some(id) || parent.is_some_and(|parent| parent.id == id) {
            return Err(Doubt::Identity);
        }
        // A child session, such as an FTP data connection, must be TCP like its parent, so the parent's ports
        // cannot be 0. The parent has the same hosts, so the record carries no addresses for it.
        if parent.is_some_and(|p| tuple.protocol != proto::TCP || p.ports.contains(&0)) {
            return Err(Doubt::Tuple);
        }
        let outside = outside.map(|outside| self::outside(&outside, &tuple)).transpose()?;
        let sees_tcp = tuple.protocol == proto::TCP || sighted == [false; 2];
        if !sees_tcp || !facts.iter().all(|facts| facts_possible(facts, tuple.protocol)) {
            return Err(Doubt::Facts);
        }
        let (packets, bytes) = counters(counts, created_age_ms)?;
        let [from, to] = head.zones;
        let birth = Birth {
            id,
            tuple,
            zones: [names.zone(from.get())?, names.zone(to.get())?],
            rule: names.rule(head.rule.get())?,
            application: names.application(head.application.get())?,
            revision: head.revision.get(),
            supersedes,
            parent,
            outside,
        };
        Ok((tuple, Item::Copy(SessionCopy { birth, facts, sighted, age_ms, created_age_ms, packets, bytes })))
    }

    pub(super) fn end<A>(&self, tuple: Tuple, record: &EndRecord<A>) -> Result<(Tuple, Item), Doubt> {
        let reason = *EndReason::ALL.get(usize::from(record.reason)).ok_or(Doubt::Reason)?;
        if !record.bits.iter().all(|bits| bits_possible(*bits, tuple.protocol)) {
            return Err(Doubt::Facts);
        }
        let (id, age_ms, bits) = (record.id.into(), record.age_ms.get(), record.bits);
        Ok((tuple, Item::End(EndNote { id, tuple, reason, age_ms, bits })))
    }

    /// Validates an expected data connection (ALG gate). Returns the control session's tuple, because the
    /// gate belongs to that session's shard.
    pub(super) fn gate(&self, record: &GateRecord, names: &Dictionary) -> Result<(Tuple, Item), Doubt> {
        let tuple = mapped(&record.tuple)?;
        if tuple.protocol != proto::TCP {
            return Err(Doubt::Tuple);
        }
        let [from, to] = record.zones;
        let note = GateNote {
            parent: record.parent.into(),
            tuple,
            zones: [names.zone(from.get())?, names.zone(to.get())?],
            reversed: record.reversed != 0,
            port: record.port.get(),
            number: record.number.get(),
            left_ms: record.left_ms.get(),
        };
        Ok((tuple, Item::Gate(note)))
    }

    pub(super) fn kept_timeout(&self, record: &KeptRecord) -> Result<(Tuple, Item), Doubt> {
        let (tuple, timeout_ms) = (mapped(&record.tuple)?, record.timeout_ms.get());
        if timeout_ms != u32::MAX && timeout_ms > TIMEOUT_S_MAX * 1000 {
            return Err(Doubt::Age);
        }
        Ok((tuple, Item::KeptTimeout(KeptTimeout { id: record.id.into(), tuple, timeout_ms })))
    }

    pub(super) fn question(&self, record: &QuestionRecord) -> Result<Question, Doubt> {
        let tuple = mapped(&record.tuple)?;
        Ok(Question { id: record.id.into(), tuple, age_ms: record.age_ms.get() })
    }

    /// Checks a session's age against the uptime of the node that created it, if that is the sender or this
    /// node. A session from the current incarnation cannot be older than the uptime, and a session from an
    /// earlier incarnation cannot be younger.
    fn identity(&self, id: SessionId, created_age_ms: u64) -> Result<(), Doubt> {
        let boot = Boot { node: id.origin, boot: id.boot };
        let uptime_ms = if id.origin == self.sender.node {
            self.uptime_ms.saturating_add(self.now.since(self.up_at))
        } else if id.origin == self.me.node {
            self.now.0
        } else {
            return Ok(());
        };
        let present = boot == self.sender || boot == self.me;
        let possible = if present {
            created_age_ms <= uptime_ms.saturating_add(SLACK_MS)
        } else {
            created_age_ms.saturating_add(SLACK_MS) >= uptime_ms
        };
        if possible { Ok(()) } else { Err(Doubt::Identity) }
    }
}

pub(super) fn tuple4(wire: &TupleRecord<[u8; 4]>) -> Result<Tuple, Doubt> {
    let martian = |a: [u8; 4]| matches!(a, [0 | 127 | 224.., ..] | [169, 254, ..]);
    let (src, dst) = (Addr::from_v4(wire.src), Addr::from_v4(wire.dst));
    if martian(wire.src) || martian(wire.dst) && !to_group(wire, dst) {
        return Err(Doubt::Tuple);
    }
    tuple(wire, src, dst)
}

pub(super) fn tuple6(wire: &TupleRecord<[u8; 16]>) -> Result<Tuple, Doubt> {
    let (src, dst) = (Addr::from_v6(wire.src), Addr::from_v6(wire.dst));
    let martian = |addr: Addr| {
        let top = addr.0 >> 32;
        top == 0 || top == 0xffff || addr.0 >> 118 == 0xfe80 >> 6 || addr.0 >> 120 == 0xff
    };
    if martian(src) || martian(dst) && (dst.is_v4() || !to_group(wire, dst)) {
        return Err(Doubt::Tuple);
    }
    tuple(wire, src, dst)
}

/// Validates a session's NAT tuple. Only IPv4 sessions may carry one.
fn outside(wire: &OutsideRecord, inside: &Tuple) -> Result<TranslatedEnds, Doubt> {
    let OutsideRecord { src, dst, src_port, dst_port } = *wire;
    let ends = tuple4(&TupleRecord { src, dst, src_port, dst_port, protocol: inside.protocol })?;
    TranslatedEnds::of(&ends).filter(|_| inside.src.is_v4()).ok_or(Doubt::Tuple)
}

/// Returns true for a non-TCP tuple whose destination is a routed multicast group, as in the template session
/// of a multicast flow (J13). Only the original direction can have such a destination.
fn to_group<A>(wire: &TupleRecord<A>, dst: Addr) -> bool {
    is_routed_group(dst) && wire.protocol != proto::TCP
}

/// Validates a tuple of either address family, with IPv4 encoded as IPv4-mapped IPv6 addresses.
fn mapped(wire: &TupleRecord<[u8; 16]>) -> Result<Tuple, Doubt> {
    let TupleRecord { src_port, dst_port, protocol, .. } = *wire;
    match (Addr::from_v6(wire.src).to_v4(), Addr::from_v6(wire.dst).to_v4()) {
        (Some(src), Some(dst)) => tuple4(&TupleRecord { src, dst, src_port, dst_port, protocol }),
        _ => tuple6(wire),
    }
}

/// Builds a tuple, accepting only the combinations of protocol and ports that the packet parser accepts.
fn tuple<A>(wire: &TupleRecord<A>, src: Addr, dst: Addr) -> Result<Tuple, Doubt> {
    let (src_port, dst_port, protocol) = (wire.src_port.get(), wire.dst_port.get(), wire.protocol);
    let ports = match protocol {
        proto::TCP | proto::SCTP => src_port != 0 && dst_port != 0,
        proto::UDP => dst_port != 0 || src_port != 0,
        proto::ICMP | proto::ICMPV6 => {
            src.is_v4() == (protocol == proto::ICMP)
                && [src_port, dst_port].into_iter().any(|port| is_icmp_query_port(protocol, port))
        }
        _ => src_port == 0 && dst_port == 0,
    };
    if !ports || (src == dst && src_port == dst_port) {
        return Err(Doubt::Tuple);
    }
    Ok(Tuple { src, dst, src_port, dst_port, protocol })
}

fn bits_possible(bits: u8, protocol: u8) -> bool {
    let possible = if protocol == proto::TCP { fact::ALL | fact::FRAGMENTED } else { fact::MID };
    bits & !possible == 0
}

fn facts_possible(facts: &WingFacts, protocol: u8) -> bool {
    let only_bits = WingFacts { bits: facts.bits, ..WingFacts::default() };
    bits_possible(facts.bits, protocol)
        && facts.scale_plus_1 <= 15
        && facts.window_max <= WINDOW_MAX
        && (protocol == proto::TCP || *facts == only_bits)
}

fn counters([p0, p1, b0, b1]: [u64; 4], life_ms: u64) -> Result<([u64; 2], [u64; 2]), Doubt> {
    let most = life_ms.saturating_add(SLACK_MS).saturating_mul(PACKETS_PER_MS_MAX);
    let possible = |packets: u64, bytes: u64| {
        packets <= most
            && bytes >= packets.saturating_mul(PACKET_BYTES.0)
            && bytes <= packets.saturating_mul(PACKET_BYTES.1)
    };
    if possible(p0, b0) && possible(p1, b1) { Ok(([p0, p1], [b0, b1])) } else { Err(Doubt::Counters) }
}
