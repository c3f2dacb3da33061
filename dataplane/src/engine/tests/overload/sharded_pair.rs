//! Two nodes with several shards each and different hash keys. The first node forwards all traffic.

use super::*;
use crate::engine::tests::replica::incarnation_of;
use crate::session::owner::ClusterLivenessView;

pub(super) const STEP_MS: u64 = 10;

pub(super) struct ShardedPair {
    pub(super) nodes: [Vec<EngineLab>; 2],
    /// The position of the peer in each shard's change log.
    cursors: [Vec<u64>; 2],
}

fn shard_of<'a>(shards: &'a mut [EngineLab], tuple: &Tuple) -> &'a mut EngineLab {
    let hash = shards[0].engine.shard_state.sessions.hash(&tuple.key_and_forward_flag().0);
    let index = shard_for_flow_hash(hash, shards.len() as u16);
    &mut shards[usize::from(index)]
}

fn start_node(node_id: u16, policy: &str, capacity: u32, shard_count: u16, seed: u64) -> Vec<EngineLab> {
    let (hash_key, session_capacity) = ([seed, node_id.into()], capacity / u32::from(shard_count));
    // In a small sketch, some host's count would be too high by chance.
    let shared = Arc::new(SharedLimitState::new(hash_key, 1 << 21));
    let shard = |shard_index| {
        let mut lab = overload_lab(policy, 1);
        let config = EngineConfig {
            shard_index,
            shard_count,
            session_capacity,
            extra_replica_slots: EngineConfig::extra_replica_slots_for(session_capacity),
            hash_key,
            node_id,
            ..*lab.engine.shard_state.config()
        };
        lab.engine = Engine::new(config, lab.engine.shard_state.routes.clone()).unwrap();
        lab.engine.shard_state.set_shared_limit_state(shared.clone());
        lab.set_policy(policy);
        lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
        let state = &mut lab.engine.shard_state;
        let view = ClusterLivenessView::new(incarnation_of(node_id), [], [1, 2].map(incarnation_of), 100);
        state.set_cluster_view(Arc::new(view));
        state.set_table_pressure(TablePressure {
            aggressive_ageing: true,
            is_clustered: true,
            ..Default::default()
        });
        state.set_has_session_watcher(node_id == 1);
        lab
    };
    (0..shard_count).map(shard).collect()
}

impl ShardedPair {
    pub(super) fn new(policy: &str, capacity: u32, shard_counts: [u16; 2], seed: u64) -> ShardedPair {
        ShardedPair {
            nodes: [1, 2]
                .map(|node| start_node(node, policy, capacity, shard_counts[usize::from(node) - 1], seed)),
            cursors: shard_counts.map(|count| vec![1; count.into()]),
        }
    }

    /// Returns the shard of the first node that handles the flow.
    pub(super) fn shard(&mut self, tuple: &Tuple) -> &mut EngineLab {
        shard_of(&mut self.nodes[0], tuple)
    }

    pub(super) fn session_counts(&self) -> [u32; 2] {
        self.nodes.each_ref().map(|shards| shards.iter().map(EngineLab::used_slots).sum())
    }

    /// Advances the time by one step, and replicates. Returns the sessions that the first node has ended.
    pub(super) fn step(&mut self) -> Vec<SessionEvent> {
        let mut ended = Vec::new();
        for lab in self.nodes.iter_mut().flatten() {
            lab.now.0 += STEP_MS;
            lab.engine.sweep_expired(lab.now);
            lab.engine.shard_state.take_events(|event| match event {
                EngineEvent::Session(it) if matches!(it.kind, SessionEventKind::Ended(_)) => ended.push(it),
                _ => {}
            });
        }
        [0, 1].into_iter().for_each(|node| self.replicate_from(node));
        ended
    }

    fn replicate_from(&mut self, node: usize) {
        let [senders, receivers] = self.nodes.get_disjoint_mut([node, 1 - node]).unwrap();
        let (peer, sender) = (EngineCluster::peer_index(node as u16 + 1), incarnation_of(node as u16 + 1));
        for (lab, cursor) in senders.iter_mut().zip(&mut self.cursors[node]) {
            let (state, now) = (&mut lab.engine.shard_state, lab.now);
            // The standby forwards nothing, so it knows of no later packet.
            let mut queries = Vec::new();
            state.take_idle_queries(usize::MAX, &mut queries);
            queries.iter().for_each(|(slot, query)| state.complete_idle_query(*slot, query.id, true, now));
            while *cursor < state.change_log_head() {
                let outcome = match state.next_change(cursor, now).unwrap() {
                    Some(LoggedChange::Session(slot)) => {
                        let record = state.replica_reader().session_record(slot, now).unwrap();
                        let receiver = &mut shard_of(receivers, &record.origin.tuple).engine.shard_state;
                        receiver.apply_session_record(peer, sender, 1, &record, now)
                    }
                    Some(LoggedChange::Deletion(it)) => shard_of(receivers, &it.tuple)
                        .engine
                        .shard_state
                        .apply_deletion(peer, sender, &it, now),
                    None => continue,
                };
                assert_ne!(outcome, ApplyOutcome::NoCapacity, "the standby has overflowed");
            }
        }
    }
}
