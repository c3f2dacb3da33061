//! Support for `session verify`: the fields on which replicas must agree once they have converged, as digests
//! over many sessions and as values for a single session.

use crate::addr::{Tuple, proto};
use crate::engine::ShardState;
use crate::engine::replication::replicated_directions;
use crate::engine::state::borrowers::Inspector;
use crate::names::ZoneId;
use crate::session::Direction;
use crate::session::record::SessionId;
use crate::session::tcp::track_flag;
use crate::splitmix;
use crate::table::SlotId;
use crate::time::Now;

/// Number of digest buckets. Sessions are assigned to buckets by a hash of their ID.
pub const VERIFY_BUCKETS: usize = 1024;

/// Per-bucket digests of a session table. The results of several shards can be added together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BucketDigests {
    /// The wrapping sum of the session digests and the session count, per bucket.
    pub digest_and_count_by_bucket: Vec<(u64, u32)>,
}

impl Default for BucketDigests {
    fn default() -> Self {
        BucketDigests { digest_and_count_by_bucket: vec![(0, 0); VERIFY_BUCKETS] }
    }
}

impl BucketDigests {
    /// Adds the results of another scan.
    pub fn add(&mut self, other: &BucketDigests) {
        for (mine, theirs) in
            self.digest_and_count_by_bucket.iter_mut().zip(&other.digest_and_count_by_bucket)
        {
            *mine = (mine.0.wrapping_add(theirs.0), mine.1.wrapping_add(theirs.1));
        }
    }

    /// Returns the indices of the buckets that differ.
    pub fn differing_buckets<'a>(&'a self, other: &'a BucketDigests) -> impl Iterator<Item = usize> + 'a {
        let pairs = self.digest_and_count_by_bucket.iter().zip(&other.digest_and_count_by_bucket).enumerate();
        pairs.filter(|(_, (a, b))| a != b).map(|(bucket, _)| bucket)
    }
}

/// The fields of a session on which all replicas must agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaComparisonFields {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Ingress zone, per direction.
    pub ingress_zones: [ZoneId; 2],
    /// State flags, per direction.
    pub state_flags_by_direction: [u8; 2],
    /// MSS option of the SYN, per direction.
    pub mss_by_direction: [u16; 2],
    /// Window scale of the SYN plus one, per direction. 0 if the option is absent.
    pub window_scale_plus_1: [u8; 2],
    /// The earlier session with the same tuple that this one replaced (superseded).
    pub superseded_id: Option<SessionId>,
    /// Tuple of the original direction after NAT, if the session is translated.
    pub nat_tuple: Option<Tuple>,
}

impl ReplicaComparisonFields {
    /// Returns every field as a stable name and a value that is comparable between nodes. `name_of_zone` must
    /// return the zone's name.
    pub fn field_names_and_values(
        &self,
        name_of_zone: &dyn Fn(ZoneId) -> String,
    ) -> Vec<(&'static str, String)> {
        let mut fields = vec![("id", self.id.to_string()), ("protocol", self.tuple.protocol.to_string())];
        fields.push(("source", self.tuple.src.to_string()));
        fields.push(("destination", self.tuple.dst.to_string()));
        fields.push(("source_port", self.tuple.src_port.to_string()));
        fields.push(("destination_port", self.tuple.dst_port.to_string()));
        let names = [
            ["from_zone", "first.facts", "first.mss", "first.scale"],
            ["to_zone", "reply.facts", "reply.mss", "reply.scale"],
        ];
        for (dir, [zone_name, flags_name, mss, scale]) in Direction::BOTH.into_iter().zip(names) {
            fields.push((zone_name, name_of_zone(self.ingress_zones[dir])));
            fields.push((flags_name, flag_names(self.state_flags_by_direction[dir])));
            fields.push((mss, self.mss_by_direction[dir].to_string()));
            fields.push((
                scale,
                self.window_scale_plus_1[dir].checked_sub(1).map_or("none".into(), |s| s.to_string()),
            ));
        }
        fields.push(("supersedes", self.superseded_id.map_or("none".into(), |id| id.to_string())));
        if let Some(nat_tuple) = self.nat_tuple {
            fields.push(("nat_source", nat_tuple.src.to_string()));
            fields.push(("nat_source_port", nat_tuple.src_port.to_string()));
            fields.push(("nat_destination", nat_tuple.dst.to_string()));
            fields.push(("nat_destination_port", nat_tuple.dst_port.to_string()));
        }
        fields
    }

    /// Returns a deterministic hash of all fields. `zone_hash` must return a hash of the zone's name.
    fn digest(&self, zone_hash: &dyn Fn(ZoneId) -> u64) -> u64 {
        let (t, superseded) = (&self.tuple, self.superseded_id.unwrap_or_default());
        let inputs = [
            u64::from(self.id.origin_node) << 32 | u64::from(self.id.incarnation),
            self.id.creation_time_and_serial,
            t.src.0 as u64,
            (t.src.0 >> 64) as u64,
            t.dst.0 as u64,
            (t.dst.0 >> 64) as u64,
            u64::from(t.src_port) << 32 | u64::from(t.dst_port) << 8 | u64::from(t.protocol),
            zone_hash(self.ingress_zones[Direction::Original]),
            zone_hash(self.ingress_zones[Direction::Reply]),
            u64::from(self.state_flags_by_direction[0]) << 8 | u64::from(self.state_flags_by_direction[1]),
            u64::from(self.mss_by_direction[0]) << 16 | u64::from(self.mss_by_direction[1]),
            u64::from(self.window_scale_plus_1[0]) << 8 | u64::from(self.window_scale_plus_1[1]),
            u64::from(superseded.origin_node) << 32 | u64::from(superseded.incarnation),
            superseded.creation_time_and_serial,
        ];
        let addresses = |t: Tuple| t.src.0 as u64 ^ (t.dst.0 as u64).rotate_left(32);
        let nat_tuple =
            self.nat_tuple.map(|t| [addresses(t), u64::from(t.src_port) << 16 | u64::from(t.dst_port)]);
        inputs
            .iter()
            .chain(nat_tuple.iter().flatten())
            .fold(0x7665_7269_6679, |sum, input| splitmix::next_output(sum ^ input))
    }
}

fn bucket_index(id: SessionId) -> usize {
    (id.stable_hash() % VERIFY_BUCKETS as u64) as usize
}

fn flag_names(flags: u8) -> String {
    let names = [
        (track_flag::SYN, "syn"),
        (track_flag::SYN_ACKED, "syn_acked"),
        (track_flag::FIN, "fin"),
        (track_flag::FIN_ACKED, "fin_acked"),
        (track_flag::RST, "rst"),
        (track_flag::PICKED_UP_MIDSTREAM, "seen"),
    ];
    let set: Vec<&str> = names.iter().filter(|(bit, _)| flags & bit != 0).map(|(_, name)| *name).collect();
    if set.is_empty() { "none".into() } else { set.join("+") }
}

impl Inspector<'_> {
    /// Adds the digests of the replicated sessions in up to `scan_max` slots from `cursor` to `digests`.
    /// Sessions idle beyond their timeout are skipped, because nodes remove them at different times.
    /// `zone_hash` must return a hash of the zone's name. Returns the next cursor, or `None` at the end of
    /// the table.
    pub fn collect_digests(
        &self,
        cursor: u32,
        scan_max: u32,
        now: Now,
        zone_hash: &dyn Fn(ZoneId) -> u64,
        digests: &mut BucketDigests,
    ) -> Option<u32> {
        self.scan_for_replica_comparison(cursor, scan_max, now, &mut |fields, is_live| {
            if !is_live {
                return;
            }
            let (sum, count) = &mut digests.digest_and_count_by_bucket[bucket_index(fields.id)];
            *sum = sum.wrapping_add(fields.digest(zone_hash));
            *count += 1;
        })
    }

    /// Like `Inspector::collect_digests`, but appends the fields of the sessions in bucket `wanted_bucket`
    /// to `out`. Sessions idle beyond their timeout go to `idle` instead: they are still present, and this
    /// node may learn of their latest packet slightly later than other nodes.
    pub fn collect_sessions_in_digest_bucket(
        &self,
        wanted_bucket: usize,
        cursor: u32,
        scan_max: u32,
        now: Now,
        out: &mut Vec<ReplicaComparisonFields>,
        idle: &mut Vec<SessionId>,
    ) -> Option<u32> {
        self.scan_for_replica_comparison(cursor, scan_max, now, &mut |fields, is_live| match bucket_index(
            fields.id,
        )
            == wanted_bucket
        {
            true if is_live => out.push(fields),
            true => idle.push(fields.id),
            false => (),
        })
    }

    fn scan_for_replica_comparison(
        &self,
        cursor: u32,
        scan_max: u32,
        now: Now,
        visit: &mut dyn FnMut(ReplicaComparisonFields, bool),
    ) -> Option<u32> {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if self.replication.is_replicable(self.sessions, slot)
                || self.is_replicable_after_reevaluation(slot)
            {
                let is_live = hot.idle_ms(now.wrapping_ms_u32())
                    <= self.sessions.expiry_times().configured_timeout_ms(hot.timeout_class);
                visit(self.replica_comparison_fields(slot), is_live);
            }
        }
        next
    }

    /// Returns true if the active policy permits and replicates the session, but the session has not been
    /// re-evaluated under that policy yet.
    fn is_replicable_after_reevaluation(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        hot.in_use()
            && hot.policy_stamp != self.activation.stamp
            && self.evaluator().decision_if_permitted(slot).is_some_and(|decision| decision.is_replicated)
    }

    pub(in crate::engine) fn replica_comparison_fields(&self, slot: SlotId) -> ReplicaComparisonFields {
        let (hot, cold) = (self.sessions.hot(slot), self.sessions.cold_lines(slot));
        let is_tcp = hot.protocol == proto::TCP;
        ReplicaComparisonFields {
            id: cold.id(),
            tuple: self.sessions.original_tuple(slot),
            ingress_zones: hot.ingress_zones,
            state_flags_by_direction: replicated_directions(self.sessions, slot)
                .map(|f| f.tcp_tracking_flags & track_flag::CONNECTION_STATE_FLAGS_MASK),
            mss_by_direction: cold.tracking_by_direction.map(|f| if is_tcp { f.mss } else { 0 }),
            window_scale_plus_1: cold
                .tracking_by_direction
                .map(|f| if is_tcp { f.window_scale_plus_1 } else { 0 }),
            superseded_id: self.replication.superseded_id(slot),
            nat_tuple: self.nat.nat_tuple(self.sessions, slot),
        }
    }
}

/// A session field that a test can corrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CorruptibleField {
    /// The counter in the session ID.
    Id,
    /// The zone of the given direction.
    Zone(Direction),
    /// The state flags of the given direction.
    Flags(Direction),
    /// The MSS of the given direction.
    Mss(Direction),
    /// The window scale of the given direction.
    Scale(Direction),
    /// The ID of the earlier session that this one replaced.
    Supersedes,
}

impl CorruptibleField {
    /// Parses a field name as returned by [`ReplicaComparisonFields::field_names_and_values`].
    pub fn from_name(name: &str) -> Option<CorruptibleField> {
        Some(match name {
            "id" => CorruptibleField::Id,
            "from_zone" => CorruptibleField::Zone(Direction::Original),
            "to_zone" => CorruptibleField::Zone(Direction::Reply),
            "first.facts" => CorruptibleField::Flags(Direction::Original),
            "reply.facts" => CorruptibleField::Flags(Direction::Reply),
            "first.mss" => CorruptibleField::Mss(Direction::Original),
            "reply.mss" => CorruptibleField::Mss(Direction::Reply),
            "first.scale" => CorruptibleField::Scale(Direction::Original),
            "reply.scale" => CorruptibleField::Scale(Direction::Reply),
            "supersedes" => CorruptibleField::Supersedes,
            _ => return None,
        })
    }
}

impl ShardState {
    /// Corrupts one field of a session in this node's memory. Returns false if the session is not found.
    pub fn corrupt_session(&mut self, id: SessionId, field: CorruptibleField) -> bool {
        let all = (0..self.sessions.slot_high_water_mark()).map(SlotId);
        let is_target =
            |slot: &SlotId| self.sessions.hot(*slot).in_use() && self.sessions.cold_lines(*slot).id() == id;
        let Some(slot) = all.into_iter().find(is_target) else { return false };
        let is_tcp = self.sessions.hot(slot).protocol == proto::TCP;
        let (hot, cold) = self.sessions.hot_and_cold_mut(slot);
        match field {
            CorruptibleField::Id => cold.id_counter ^= 1 << 40,
            CorruptibleField::Zone(dir) => hot.ingress_zones[dir].0 ^= 1,
            CorruptibleField::Flags(dir) if is_tcp => {
                cold.tracking_by_direction[dir].tcp_tracking_flags ^= track_flag::FIN
            }
            CorruptibleField::Flags(_) => {
                cold.tracking_by_direction[Direction::Reply].tcp_tracking_flags ^=
                    track_flag::PICKED_UP_MIDSTREAM
            }
            CorruptibleField::Mss(dir) => cold.tracking_by_direction[dir].mss ^= 1,
            CorruptibleField::Scale(dir) => cold.tracking_by_direction[dir].window_scale_plus_1 ^= 1,
            CorruptibleField::Supersedes => {
                return self.replication.corrupt_superseded_id(slot, id);
            }
        }
        true
    }
}
