//! Implements `cluster remove --stolen`, which removes a member and replaces the cluster CA if that member
//! had the CA key.

use crate::commands::cluster::{
    PROPOSAL_TIMEOUT, remaining_members_behind, require_cluster, require_proposal_accepted,
};
use crate::commands::error::{ApiError, ApiResult};
use crate::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{FormerMember, Operator, RemoveStolenRequest, RemoveStolenResponse};
use tidegate_rules::PolicyFile;
use tidegate_sync::cluster::{ClusterState, NodeId, Role};
use tidegate_sync_net::cluster::LocalClusterMember;

/// Number of polls, `RECONNECT_POLL_INTERVAL` apart, for which a disconnected member is given the chance to reconnect.
const RECONNECT_POLLS_MAX: u32 = 15;
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Finds the stolen node by name or number, among both current and removed members.
fn find_stolen_member(state: &ClusterState, name_or_id: &str) -> Result<FormerMember, ApiError> {
    let to_entry = |id: NodeId, name: &str| FormerMember { node_id: id.0, node: name.to_owned() };
    let members = state.members.iter().map(|(id, member)| to_entry(*id, &member.name));
    let all: Vec<_> =
        members.chain(state.removed_members.iter().map(|(id, name)| to_entry(*id, name))).collect();
    let by_name: Vec<_> = all.iter().filter(|it| it.node == name_or_id).collect();
    let by_id = name_or_id.parse().ok().and_then(|id: u64| all.iter().find(|it| it.node_id == id));
    match (&by_name[..], by_id) {
        ([entry], _) => Ok((*entry).clone()),
        ([], Some(entry)) => Ok(entry.clone()),
        ([], None) => Err(ApiError::not_found(format!(
            "no current or former member has the name or number {name_or_id}\n  \
             help: see `tidegate cluster members`"
        ))),
        // A replacement member may have reused the name of a removed one.
        (several, _) => {
            let is_member = |it: &FormerMember| state.members.contains_key(&NodeId(it.node_id));
            let describe = |it: &&FormerMember| {
                let status = if is_member(it) { "current member" } else { "removed" };
                format!("number {} ({status})", it.node_id)
            };
            let numbers: Vec<_> = several.iter().map(describe).collect();
            Err(ApiError::usage(format!(
                "several current or former members are named {name_or_id}: {}\n  \
                 help: give the number of the stolen member",
                numbers.join(", ")
            )))
        }
    }
}

/// Returns the other members that are disconnected and would miss the CA change. They are removed too, and
/// must rejoin.
fn disconnected_members(
    cluster: &LocalClusterMember,
    state: &ClusterState,
    stolen: &FormerMember,
) -> Vec<FormerMember> {
    let health = cluster.health();
    let disconnected =
        health.peers.iter().filter(|peer| !peer.outbound_connected && peer.id.0 != stolen.node_id);
    let disconnected = disconnected.filter(|peer| state.members.contains_key(&peer.id));
    disconnected.map(|peer| FormerMember { node_id: peer.id.0, node: peer.name.clone() }).collect()
}

/// Waits briefly for members whose connection has just broken to reconnect, and returns the members that are
/// still disconnected.
async fn wait_for_reconnects(
    cluster: &LocalClusterMember,
    state: &ClusterState,
    stolen: &FormerMember,
    mut disconnected: Vec<FormerMember>,
) -> Vec<FormerMember> {
    for _ in 0..RECONNECT_POLLS_MAX {
        if disconnected.is_empty() {
            break;
        }
        tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
        disconnected = disconnected_members(cluster, state, stolen);
    }
    disconnected
}

/// Returns a warning for each kind of secret that a forwarding node stores and that replacing the CA does not
/// revoke.
fn exposed_secret_warnings(policy: Option<&PolicyFile>) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(gateway) = policy.and_then(|file| file.gateway.as_ref()) {
        warnings.push(
            "the private key of the tunnel gateway was on the stolen node; generate a new key and certificate"
                .to_owned(),
        );
        let users = gateway.users.len();
        let hashes = format!(
            "the password hashes of {users} tunnel gateway users were on the stolen node; set new passwords"
        );
        warnings.extend((users > 0).then_some(hashes));
        let secrets = "the RADIUS secrets were on the stolen node; change them on the RADIUS servers and on \
                       the remaining nodes";
        warnings.extend((!gateway.radius.is_empty()).then(|| secrets.to_owned()));
    }
    if let Some(wireguard) = policy.and_then(|file| file.wireguard.as_ref()) {
        let peers = wireguard.peers.len();
        warnings.push(format!(
            "the WireGuard private key and preshared keys were on the stolen node; generate new keys, and \
             send new configuration files to the {peers} peers"
        ));
    }
    warnings
}

pub(crate) async fn remove(
    node: Arc<Node>,
    Operator(by): Operator,
    RemoveStolenRequest { node: name_or_id, preview, removable_unreachable_ids: expected_disconnected }: RemoveStolenRequest,
) -> ApiResult<RemoveStolenResponse> {
    let cluster = require_cluster(&node)?;
    let state = cluster.linearizable_read(PROPOSAL_TIMEOUT).await?;
    let stolen = find_stolen_member(&state, &name_or_id)?;
    if stolen.node_id == cluster.local_node_id().0 {
        return Err(ApiError::usage(format!(
            "{name_or_id} is the local node, so you cannot report it as stolen from here\n  \
             help: check the name, or run the command on another node that you still control"
        )));
    }
    cluster.check_format_permits_changes().await?;
    let stolen_id = NodeId(stolen.node_id);
    // A witness never has the CA key. A member that was already removed is assumed to have had it.
    let needs_new_ca = state.members.get(&stolen_id).is_none_or(|member| member.role == Role::Node);
    let mut disconnected =
        if needs_new_ca { disconnected_members(&cluster, &state, &stolen) } else { Vec::new() };
    if !preview {
        disconnected = wait_for_reconnects(&cluster, &state, &stolen, disconnected).await;
    }
    if let Some(expected_disconnected) = expected_disconnected
        && let Some(unexpected) =
            disconnected.iter().find(|member| !expected_disconnected.contains(&member.node_id))
    {
        return Err(ApiError::conflict(format!(
            "member {0} became unreachable after you started this command; nothing was changed\n  \
             this command replaces the cluster's certificate authority, and {0} would miss the change\n  \
             help: wait until {0} is reachable, then try again. If you try again now, {0} is removed too \
             and must rejoin the cluster",
            unexpected.node
        )));
    }
    let policy = node.core.policy.active_policy();
    let warnings = if needs_new_ca {
        exposed_secret_warnings(policy.as_ref().map(|policy| &policy.policy_file))
    } else {
        Vec::new()
    };
    let mut removal = RemoveStolenResponse {
        node: stolen.clone(),
        unreachable_members: disconnected,
        replaces_ca: needs_new_ca,
        exposed_secrets: warnings,
        unconfirmed_members: Vec::new(),
        unanswered_nodes: Vec::new(),
    };
    if preview {
        return Ok(removal);
    }
    // Spawn a task so that the removal completes even if the client disconnects.
    let removal_task = tokio::spawn(async move {
        // Remove the stolen node last, because its vote may be needed to remove the others.
        let disconnected_ids = removal.unreachable_members.iter().map(|member| NodeId(member.node_id));
        let ids_to_remove: Vec<NodeId> = disconnected_ids.chain([stolen_id]).collect();
        for &id in ids_to_remove.iter().filter(|id| state.members.contains_key(*id)) {
            require_proposal_accepted(cluster.remove_member(id, &by, PROPOSAL_TIMEOUT).await?)?;
        }
        if removal.replaces_ca {
            cluster.change_ca(&by).await.map_err(|error| {
                let FormerMember { node: name, node_id } = &removal.node;
                ApiError::conflict(format!(
                    "member {name} was removed, but replacing the cluster CA did not finish. The stolen CA \
                     key may still be valid\n  \
                     cause: {error}\n  \
                     help: run `tidegate cluster remove --stolen {node_id}` again to finish replacing the \
                     CA. The command is safe to repeat"
                ))
            })?;
            removal.unconfirmed_members =
                self::disconnected_members(&cluster, &cluster.subscribe_state().borrow().clone(), &stolen);
        }
        removal.unanswered_nodes = remaining_members_behind(&cluster, &ids_to_remove).await;
        Ok(removal)
    });
    removal_task.await.unwrap_or_else(|_| Err(ApiError::unreachable("the daemon is shutting down")))
}
