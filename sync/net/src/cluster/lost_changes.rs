//! Tells the operator about changes that this member has lost, and how to recover without losing more.

use crate::member::health::PeerHealth;
use crate::member::shared::SharedMemberState;
use std::collections::BTreeMap;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync::raft::{LossState, PeerHistory};

const CAUSE: &str =
    "it has lost committed changes, probably because its disk was reverted to a snapshot or an older copy";

/// Returns the message for `status`, or `None` if nothing is lost.
pub(super) fn describe(shared: &SharedMemberState, loss: &LossState) -> Option<String> {
    loss.saved()?;
    let advice: String = match loss.peers_if_stopped() {
        Some(_) if shared.role == Role::Witness => "Find the node that has the newest changes with `tidegate status` on each \
                 node. Then remove this witness from the cluster, and add it again"
            .to_owned(),
        Some(histories) => advise(histories, &shared.peers.health(shared.id, &shared.cluster_state())),
        None => "It gets them back by itself as soon as the cluster has a leader. Keep this daemon running, and start \
                 any member that is down. If the members with those changes are gone for good, run `tidegate cluster \
                 recover --force` on a node"
            .to_owned(),
    };
    Some(format!("{CAUSE}. {advice}"))
}

fn advise(histories: &BTreeMap<NodeId, PeerHistory>, peers: &[PeerHealth]) -> String {
    let may_be_ahead =
        |it: &&PeerHealth| it.role == Role::Node && histories.get(&it.id) != Some(&PeerHistory::Contained);
    let peer: Option<&PeerHealth> = peers
        .iter()
        .filter(may_be_ahead)
        .max_by_key(|it| (histories.contains_key(&it.id), it.outbound_connected));
    let name: &str = peer.map_or("another node", |it| &it.name);
    let has_diverged: bool = peer.is_some_and(|it| histories.get(&it.id) == Some(&PeerHistory::Diverged));
    let finding: String = match has_diverged {
        true => format!("This node and {name} each have changes that the other lacks"),
        false => format!("{name} has those changes"),
    };
    if !peer.is_some_and(|it| it.outbound_connected) {
        return format!(
            "{finding}, but {name} is not reachable. Keep this daemon running, and start {name}. If it is gone for good, \
             run `tidegate cluster recover --force` here, which gives up the lost changes"
        );
    }
    format!(
        "{finding}. First run `tidegate policy backup FILE` on both. If you are reverting the whole cluster, revert \
         {name} now, and nothing else is needed. To keep the state of {name}, wait until it forwards the traffic, and \
         stop this daemon. Then run `tidegate cluster recover --force` there, or `tidegate cluster remove` if it has \
         a quorum. To keep this node's state, undrain it if it is drained, and run `tidegate cluster recover --force` \
         here. Finally, move the other member's cluster directory aside, copy its `services*` files into a new one, \
         and join it again with a new token"
    )
}
