//! Implements `cluster remove --stolen`, which removes a member and replaces the cluster CA if that member
//! had the CA key.

use super::apply::older_members;
use super::cluster::{PROPOSE_MAX, done, member};
use super::error::{Answer, ApiError};
use crate::node::Node;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{FormerMember, Operator, StolenRemoval, StolenRequest};
use tidegate_rules::PolicyFile;
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Role};
use tidegate_sync_net::cluster::Cluster;

/// Number of polls, `BACK_LOOK` apart, for which a disconnected member is given the chance to reconnect.
const BACK_LOOKS: u32 = 15;
const BACK_LOOK: Duration = Duration::from_millis(200);

/// Finds the stolen node by name or number, among both current and removed members.
fn find(state: &ClusterState, which: &str) -> Result<FormerMember, ApiError> {
    let called = |id: NodeId, name: &str| FormerMember { node_id: id.0, node: name.to_owned() };
    let members = state.members.iter().map(|(id, member)| called(*id, &member.name));
    let all: Vec<_> = members.chain(state.removed.iter().map(|(id, name)| called(*id, name))).collect();
    let named: Vec<_> = all.iter().filter(|it| it.node == which).collect();
    let numbered = which.parse().ok().and_then(|id: u64| all.iter().find(|it| it.node_id == id));
    match (&named[..], numbered) {
        ([one], _) => Ok((*one).clone()),
        ([], Some(one)) => Ok(one.clone()),
        ([], None) => Err(ApiError::not_found(format!(
            "no current or former member has the name or number {which}\n  \
             help: see `tidegate cluster members`"
        ))),
        // A replacement member may have reused the name of a removed one.
        (several, _) => {
            let is_member = |it: &FormerMember| state.members.contains_key(&NodeId(it.node_id));
            let one = |it: &&FormerMember| {
                let standing = if is_member(it) { "current member" } else { "removed" };
                format!("number {} ({standing})", it.node_id)
            };
            let numbers: Vec<_> = several.iter().map(one).collect();
            Err(ApiError::usage(format!(
                "several current or former members are named {which}: {}\n  \
                 help: give the number of the stolen member",
                numbers.join(", ")
            )))
        }
    }
}

/// Returns the other members that are disconnected and would miss the CA change. They are removed too, and
/// must rejoin.
fn away(cluster: &Cluster, state: &ClusterState, stolen: &FormerMember) -> Vec<FormerMember> {
    let health = cluster.health();
    let gone = health.peers.iter().filter(|peer| !peer.connected && peer.id.0 != stolen.node_id);
    let gone = gone.filter(|peer| state.members.contains_key(&peer.id));
    gone.map(|peer| FormerMember { node_id: peer.id.0, node: peer.name.clone() }).collect()
}

/// Waits briefly for members whose connection has just broken to reconnect, and returns the members that are
/// still disconnected.
async fn still_away(
    cluster: &Cluster,
    state: &ClusterState,
    stolen: &FormerMember,
    mut gone: Vec<FormerMember>,
) -> Vec<FormerMember> {
    for _ in 0..BACK_LOOKS {
        if gone.is_empty() {
            break;
        }
        tokio::time::sleep(BACK_LOOK).await;
        gone = away(cluster, state, stolen);
    }
    gone
}

/// Returns a warning for each kind of secret that a forwarding node stores and that replacing the CA does not
/// revoke.
fn known_to_it(policy: Option<&PolicyFile>) -> Vec<String> {
    let mut known = Vec::new();
    if let Some(gateway) = policy.and_then(|file| file.gateway.as_ref()) {
        known.push(
            "the private key of the tunnel gateway was on the stolen node; generate a new key and certificate"
                .to_owned(),
        );
        let users = gateway.users.len();
        let hashes = format!(
            "the password hashes of {users} tunnel gateway users were on the stolen node; set new passwords"
        );
        known.extend((users > 0).then_some(hashes));
        let secrets = "the RADIUS secrets were on the stolen node; change them on the RADIUS servers and on \
                       the remaining nodes";
        known.extend((!gateway.radius.is_empty()).then(|| secrets.to_owned()));
    }
    if let Some(wireguard) = policy.and_then(|file| file.wireguard.as_ref()) {
        let peers = wireguard.peers.len();
        known.push(format!(
            "the WireGuard private key and preshared keys were on the stolen node; generate new keys, and \
             send new configuration files to the {peers} peers"
        ));
    }
    known
}

pub(super) async fn remove(
    node: Arc<Node>,
    Operator(by): Operator,
    StolenRequest { node: which, preview, away: expected }: StolenRequest,
) -> Answer<StolenRemoval> {
    let cluster = member(&node)?;
    let state = cluster.read(PROPOSE_MAX).await?;
    let stolen = find(&state, &which)?;
    if stolen.node_id == cluster.id().0 {
        return Err(ApiError::usage(format!(
            "{which} is the local node, so you cannot report it as stolen from here\n  \
             help: check the name, or run the command on another node that you still control"
        )));
    }
    let needed = Command::ChangeCa { ca_sha256: [0; 32], holders: BTreeSet::new() }.format();
    if state.format < needed {
        let older = older_members(&cluster, needed).join(", ");
        return Err(ApiError::gate(format!(
            "replacing the cluster CA needs cluster format version {needed}, but the cluster still uses \
             version {}; nothing was changed\n  \
             these members run an older or unknown release: {older}\n  \
             help: upgrade or remove these members, then try again in a moment",
            state.format
        )));
    }
    let stolen_id = NodeId(stolen.node_id);
    // A witness never has the CA key. A member that was already removed is assumed to have had it.
    let new_ca = state.members.get(&stolen_id).is_none_or(|member| member.role == Role::Node);
    let mut away = if new_ca { away(&cluster, &state, &stolen) } else { Vec::new() };
    if !preview {
        away = still_away(&cluster, &state, &stolen, away).await;
    }
    if let Some(expected) = expected
        && let Some(other) = away.iter().find(|member| !expected.contains(&member.node_id))
    {
        return Err(ApiError::conflict(format!(
            "member {0} became unreachable after you started this command; nothing was changed\n  \
             this command replaces the cluster's certificate authority, and {0} would miss the change\n  \
             help: wait until {0} is reachable, then try again. If you try again now, {0} is removed too \
             and must rejoin the cluster",
            other.node
        )));
    }
    let policy = node.core.policy.current();
    let known = if new_ca { known_to_it(policy.as_ref().map(|policy| &policy.file)) } else { Vec::new() };
    let mut removal = StolenRemoval { node: stolen.clone(), away, new_ca, known, silent: Vec::new() };
    if preview {
        return Ok(removal);
    }
    // Spawn a task so that the removal completes even if the client disconnects.
    let work = tokio::spawn(async move {
        // Remove the stolen node last, because its vote may be needed to remove the others.
        let away = removal.away.iter().map(|member| NodeId(member.node_id));
        let going = away.chain([stolen_id]);
        for id in going.filter(|id| state.members.contains_key(id)) {
            done(cluster.remove(id, &by, PROPOSE_MAX).await?)?;
        }
        if removal.new_ca {
            cluster.change_ca(&by).await.map_err(|why| {
                let FormerMember { node: name, node_id } = &removal.node;
                ApiError::conflict(format!(
                    "member {name} was removed, but replacing the cluster CA did not finish. The stolen CA \
                     key may still be valid\n  \
                     cause: {why}\n  \
                     help: run `tidegate cluster remove --stolen {node_id}` again to finish replacing the \
                     CA. The command is safe to repeat"
                ))
            })?;
            removal.silent = self::away(&cluster, &cluster.state().borrow().clone(), &stolen);
        }
        Ok(removal)
    });
    work.await.unwrap_or_else(|_| Err(ApiError::unreachable("the daemon is shutting down")))
}
