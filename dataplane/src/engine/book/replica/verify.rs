//! Support for `session verify`: the fields on which replicas must agree once they have converged, as digests
//! over many sessions and as values for a single session.

use super::Book;
use crate::addr::{Tuple, proto};
use crate::names::ZoneId;
use crate::session::record::SessionId;
use crate::session::tcp::fact;
use crate::table::SlotId;
use crate::time::Now;

/// Number of digest buckets. Sessions are assigned to buckets by a hash of their ID.
pub const VERIFY_BUCKETS: usize = 1024;

/// Per-bucket digests of a session table. The results of several shards can be added together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifySums {
    /// The wrapping sum of the session digests and the session count, per bucket.
    pub buckets: Vec<(u64, u32)>,
}

impl Default for VerifySums {
    fn default() -> Self {
        VerifySums { buckets: vec![(0, 0); VERIFY_BUCKETS] }
    }
}

impl VerifySums {
    /// Adds the results of another scan.
    pub fn add(&mut self, other: &VerifySums) {
        for (mine, theirs) in self.buckets.iter_mut().zip(&other.buckets) {
            *mine = (mine.0.wrapping_add(theirs.0), mine.1.wrapping_add(theirs.1));
        }
    }

    /// Returns the indices of the buckets that differ.
    pub fn differing<'a>(&'a self, other: &'a VerifySums) -> impl Iterator<Item = usize> + 'a {
        let pairs = self.buckets.iter().zip(&other.buckets).enumerate();
        pairs.filter(|(_, (a, b))| a != b).map(|(bucket, _)| bucket)
    }
}

/// The fields of a session on which all replicas must agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionFields {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Ingress zone, per direction.
    pub zones: [ZoneId; 2],
    /// State flags, per direction.
    pub bits: [u8; 2],
    /// MSS option of the SYN, per direction.
    pub mss: [u16; 2],
    /// Window scale of the SYN plus one, per direction. 0 if the option is absent.
    pub scale: [u8; 2],
    /// The session that this one superseded.
    pub supersedes: Option<SessionId>,
    /// Tuple of the original direction after NAT, if the session is translated.
    pub outside: Option<Tuple>,
}

impl SessionFields {
    /// Returns every field as a stable name and a value that is comparable between nodes. `zone` must return
    /// the zone's name.
    pub fn list(&self, zone: &dyn Fn(ZoneId) -> String) -> Vec<(&'static str, String)> {
        let mut fields = vec![("id", self.id.to_string()), ("protocol", self.tuple.protocol.to_string())];
        fields.push(("source", self.tuple.src.to_string()));
        fields.push(("destination", self.tuple.dst.to_string()));
        fields.push(("source_port", self.tuple.src_port.to_string()));
        fields.push(("destination_port", self.tuple.dst_port.to_string()));
        let names = [
            ["from_zone", "first.facts", "first.mss", "first.scale"],
            ["to_zone", "reply.facts", "reply.mss", "reply.scale"],
        ];
        for (w, [zone_name, facts, mss, scale]) in names.into_iter().enumerate() {
            fields.push((zone_name, zone(self.zones[w])));
            fields.push((facts, fact_names(self.bits[w])));
            fields.push((mss, self.mss[w].to_string()));
            fields.push((scale, self.scale[w].checked_sub(1).map_or("none".into(), |s| s.to_string())));
        }
        fields.push(("supersedes", self.supersedes.map_or("none".into(), |id| id.to_string())));
        if let Some(outside) = self.outside {
            fields.push(("nat_source", outside.src.to_string()));
            fields.push(("nat_source_port", outside.src_port.to_string()));
            fields.push(("nat_destination", outside.dst.to_string()));
            fields.push(("nat_destination_port", outside.dst_port.to_string()));
        }
        fields
    }

    /// Returns a deterministic hash of all fields. `zone` must return a hash of the zone's name.
    fn digest(&self, zone: &dyn Fn(ZoneId) -> u64) -> u64 {
        let (t, other) = (&self.tuple, self.supersedes.unwrap_or_default());
        let words = [
            u64::from(self.id.origin) << 32 | u64::from(self.id.boot),
            self.id.counter,
            t.src.0 as u64,
            (t.src.0 >> 64) as u64,
            t.dst.0 as u64,
            (t.dst.0 >> 64) as u64,
            u64::from(t.src_port) << 32 | u64::from(t.dst_port) << 8 | u64::from(t.protocol),
            zone(self.zones[0]),
            zone(self.zones[1]),
            u64::from(self.bits[0]) << 8 | u64::from(self.bits[1]),
            u64::from(self.mss[0]) << 16 | u64::from(self.mss[1]),
            u64::from(self.scale[0]) << 8 | u64::from(self.scale[1]),
            u64::from(other.origin) << 32 | u64::from(other.boot),
            other.counter,
        ];
        // Untranslated sessions add nothing here, so their digest matches that of releases without NAT.
        let addresses = |t: Tuple| t.src.0 as u64 ^ (t.dst.0 as u64).rotate_left(32);
        let outside =
            self.outside.map(|t| [addresses(t), u64::from(t.src_port) << 16 | u64::from(t.dst_port)]);
        words.iter().chain(outside.iter().flatten()).fold(0x7665_7269_6679, |sum, word| mix(sum ^ word))
    }
}

/// The finalizer of SplitMix64 (Steele, Lea and Flood 2014): the same on every node and in every version.
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

fn bucket(id: SessionId) -> usize {
    let identity = mix(u64::from(id.origin) << 32 | u64::from(id.boot)) ^ id.counter;
    (mix(identity) % VERIFY_BUCKETS as u64) as usize
}

fn fact_names(bits: u8) -> String {
    let names = [
        (fact::SYN, "syn"),
        (fact::SYN_ACKED, "syn_acked"),
        (fact::FIN, "fin"),
        (fact::FIN_ACKED, "fin_acked"),
        (fact::RST, "rst"),
        (fact::MID, "seen"),
    ];
    let set: Vec<&str> = names.iter().filter(|(bit, _)| bits & bit != 0).map(|(_, name)| *name).collect();
    if set.is_empty() { "none".into() } else { set.join("+") }
}

impl Book {
    /// Adds the digests of the replicated sessions in up to `scan_max` slots from `cursor` to `sums`.
    /// Sessions idle beyond their timeout are skipped, because nodes remove them at different times. `zone`
    /// must return a hash of the zone's name. Returns the next cursor, or `None` at the end of the table.
    pub fn verify_sums(
        &self,
        cursor: u32,
        scan_max: u32,
        now: Now,
        zone: &dyn Fn(ZoneId) -> u64,
        sums: &mut VerifySums,
    ) -> Option<u32> {
        self.verify_walk(cursor, scan_max, now, &mut |fields, live| {
            if !live {
                return;
            }
            let (sum, count) = &mut sums.buckets[bucket(fields.id)];
            *sum = sum.wrapping_add(fields.digest(zone));
            *count += 1;
        })
    }

    /// Like [`Book::verify_sums`], but appends the fields of the sessions in bucket `wanted` to `out`.
    /// Sessions idle beyond their timeout go to `idle` instead: they are still present, and this node may
    /// learn of their latest packet slightly later than other nodes.
    pub fn verify_bucket(
        &self,
        wanted: usize,
        cursor: u32,
        scan_max: u32,
        now: Now,
        out: &mut Vec<SessionFields>,
        idle: &mut Vec<SessionId>,
    ) -> Option<u32> {
        self.verify_walk(cursor, scan_max, now, &mut |fields, live| match bucket(fields.id) == wanted {
            true if live => out.push(fields),
            true => idle.push(fields.id),
            false => (),
        })
    }

    fn verify_walk(
        &self,
        cursor: u32,
        scan_max: u32,
        now: Now,
        each: &mut dyn FnMut(SessionFields, bool),
    ) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if self.is_sendable(slot) || self.is_to_be_sent(slot) {
                let live = hot.idle_ms(now.ms32()) <= self.sessions.expiry.timeout_ms(hot.class);
                each(self.fields_of(slot), live);
            }
        }
        next
    }

    /// Returns true if the active policy permits and replicates the session, but the session has not been
    /// re-evaluated under that policy yet.
    fn is_to_be_sent(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        hot.in_use() && hot.judged_by != self.stamp && self.judge_live(slot).is_some_and(|j| j.sync)
    }

    fn fields_of(&self, slot: SlotId) -> SessionFields {
        let (hot, cold) = (self.sessions.hot(slot), self.sessions.cold(slot));
        let tcp = hot.protocol == proto::TCP;
        SessionFields {
            id: cold.id(),
            tuple: self.sessions.first_tuple(slot),
            zones: hot.zone,
            bits: self.facts(slot).map(|f| f.bits & fact::ALL),
            mss: cold.wings.map(|f| if tcp { f.mss } else { 0 }),
            scale: cold.wings.map(|f| if tcp { f.scale_plus_1 } else { 0 }),
            supersedes: self.replication.as_ref().and_then(|r| r.sides.line(slot).supersedes()),
            outside: self.outside_ends(slot),
        }
    }
}

/// A session field that a test can corrupt (feature `corrupt`).
#[cfg(feature = "corrupt")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Corruption {
    /// The counter in the session ID.
    Id,
    /// The zone of the given direction.
    Zone(usize),
    /// The state flags of the given direction.
    Facts(usize),
    /// The MSS of the given direction.
    Mss(usize),
    /// The window scale of the given direction.
    Scale(usize),
    /// The ID of the superseded session.
    Supersedes,
}

#[cfg(feature = "corrupt")]
impl Corruption {
    /// Parses a field name as returned by [`SessionFields::list`].
    pub fn named(name: &str) -> Option<Corruption> {
        Some(match name {
            "id" => Corruption::Id,
            "from_zone" => Corruption::Zone(0),
            "to_zone" => Corruption::Zone(1),
            "first.facts" => Corruption::Facts(0),
            "reply.facts" => Corruption::Facts(1),
            "first.mss" => Corruption::Mss(0),
            "reply.mss" => Corruption::Mss(1),
            "first.scale" => Corruption::Scale(0),
            "reply.scale" => Corruption::Scale(1),
            "supersedes" => Corruption::Supersedes,
            _ => return None,
        })
    }
}

#[cfg(feature = "corrupt")]
impl Book {
    /// Corrupts one field of a session in this node's memory. Returns false if the session is not found.
    pub fn corrupt(&mut self, id: SessionId, what: Corruption) -> bool {
        let all = (0..self.sessions.slots_used()).map(SlotId);
        let is_it = |slot: &SlotId| self.sessions.hot(*slot).in_use() && self.sessions.cold(*slot).id() == id;
        let Some(slot) = all.into_iter().find(is_it) else { return false };
        let tcp = self.sessions.hot(slot).protocol == proto::TCP;
        let (hot, cold) = self.sessions.both_mut(slot);
        match what {
            Corruption::Id => cold.id_counter ^= 1 << 40,
            Corruption::Zone(w) => hot.zone[w & 1].0 ^= 1,
            Corruption::Facts(w) if tcp => cold.wings[w & 1].bits ^= fact::FIN,
            Corruption::Facts(_) => cold.wings[1].bits ^= fact::MID,
            Corruption::Mss(w) => cold.wings[w & 1].mss ^= 1,
            Corruption::Scale(w) => cold.wings[w & 1].scale_plus_1 ^= 1,
            Corruption::Supersedes => {
                let Some(r) = &mut self.replication else { return false };
                let side = r.sides.line_mut(slot);
                let other = side.supersedes().map_or(Some(id), |_| None);
                side.set_supersedes(other);
            }
        }
        true
    }
}
