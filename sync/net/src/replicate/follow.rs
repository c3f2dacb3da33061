//! Keeps one link task running for each peer as the membership changes.

use crate::member::peer::DialledPeer;
use crate::replicate::link;
use crate::replicate::shared::{ExchangePeer, ExchangeShared};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId, Role};
use tokio::sync::mpsc;

/// Maximum number of inbound connections from one peer that can wait to be paired with an outbound
/// connection. A further connection is closed, and the peer reconnects.
const ARRIVALS: usize = 4;
/// Polling interval for the membership. Members that a peer has reported, but that are not in the local Raft
/// log yet, are noticed only by polling or along with another change.
const LOOK: Duration = Duration::from_secs(1);

impl ExchangeShared {
    /// Spawns a link task for each new peer, and stops the tasks of peers that are no longer members.
    pub(crate) async fn follow(self: Arc<Self>) {
        let (mut state, mut standing) = (self.shared.state.subscribe(), self.shared.standing.subscribe());
        loop {
            state.borrow_and_update();
            standing.borrow_and_update();
            self.follow_once(&self.members());
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                changed = standing.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    fn follow_once(self: &Arc<Self>, members: &BTreeMap<NodeId, Member>) {
        let mut peers = self.peers();
        peers.retain(|id, peer| {
            let member = members.contains_key(id);
            if !member {
                peer.dialled.remove();
            }
            member
        });
        self.keys.retain(|node| members.contains_key(&NodeId(u64::from(node))));
        for (id, member) in members {
            if let Some(peer) = peers.get(id) {
                peer.dialled.follow(member);
                continue;
            }
            let Ok(node) = u16::try_from(id.0) else { continue };
            let (arrivals, arrived) = mpsc::channel(ARRIVALS);
            let only_beats = [self.shared.role, member.role].contains(&Role::Witness);
            let peer = Arc::new(ExchangePeer {
                dialled: DialledPeer::new(*id, member),
                node,
                only_beats,
                counters: Arc::default(),
                arrivals,
                status: Mutex::default(),
            });
            peers.insert(*id, peer.clone());
            self.spawn(link::keep(self.clone(), peer, arrived));
        }
    }
}
