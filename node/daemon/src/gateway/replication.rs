//! Replicates the state of federations (shared VPN logins, B8) and WireGuard peers. Each node subscribes to
//! the updates of every other node. The state travels only over the connections between members and is never
//! written to disk.

use super::Gateway;
use crate::core::NodeCore;
use crate::member_client::{RemoteMember, other_forwarding_nodes};
use crate::replication::NodeReplicationState;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::{GatewayRecords, NoParams, PeerRecords};
use tidegate_gateway::record::FederationRecord;
use tidegate_gateway::wireguard::PeerUpdate;
use tidegate_util::lock;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// Interval for refreshing the set of nodes to subscribe to. It is short because a node that has just
/// returned may have to take over at once.
const MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before resubscribing to a node.
const PEER_RESUBSCRIBE_DELAY: Duration = Duration::from_millis(250);
/// Changes within this interval are sent as one batch.
const CHANGE_BATCH_DELAY: Duration = Duration::from_millis(2);
/// Maximum interval between WireGuard updates to another node, even if no peer has changed. Each update
/// carries the gateway's clock, and clocks drift and can be stepped.
const WIREGUARD_CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Subscribes to all other nodes while the policy has a VPN gateway. Never returns.
pub(super) async fn subscribe_to_other_nodes(
    core: Arc<NodeCore>,
    gateway: Arc<Gateway>,
    replication: Arc<NodeReplicationState>,
) {
    let mut tasks = JoinSet::new();
    let mut subscriptions: BTreeMap<u16, AbortHandle> = BTreeMap::new();
    loop {
        let has_gateway = gateway.settings.load().is_some() || gateway.wireguard_settings.borrow().is_some();
        let peer_nodes = if has_gateway { other_forwarding_nodes(&core, &replication) } else { Vec::new() };
        subscriptions.retain(|id, task| {
            let is_member = peer_nodes.iter().any(|member| member.id == *id);
            if !is_member {
                task.abort();
            }
            is_member
        });
        for member in peer_nodes {
            subscriptions.entry(member.id).or_insert_with(|| {
                let (core, gateway, member) = (core.clone(), gateway.clone(), member.assume_alive());
                tasks.spawn(async move {
                    tokio::join!(
                        receive_federations(&core, &gateway, &member),
                        receive_wireguard_updates(&core, &gateway, &member)
                    );
                })
            });
        }
        tokio::time::sleep(MEMBER_POLL_INTERVAL).await;
    }
}

async fn receive_federations(core: &NodeCore, gateway: &Gateway, member: &RemoteMember) {
    loop {
        if let Ok(mut lines) = member.request_stream(core, GatewayRecords, &NoParams {}).await {
            while let Ok(Some(line)) = lines.next_line().await {
                match serde_json::from_slice::<FederationRecord>(&line) {
                    Ok(record) => gateway.merge_federation_record(record),
                    Err(error) => {
                        tracing::warn!(
                            node = member.name,
                            %error,
                            "cannot parse a VPN session update from another node; requesting that node's \
                             VPN sessions again. Until that succeeds, a failover may force clients to log \
                             in again"
                        );
                        break;
                    }
                }
            }
        }
        tokio::time::sleep(PEER_RESUBSCRIBE_DELAY).await;
    }
}

/// Receives a member's WireGuard peer updates. Resubscribes after each policy change, because records of peers that
/// were unknown until then were ignored.
async fn receive_wireguard_updates(core: &NodeCore, gateway: &Gateway, member: &RemoteMember) {
    let mut settings = gateway.wireguard_settings.subscribe();
    // Returns true if the stream worked until it ended.
    let receive_updates = async || {
        let mut has_received: bool = false;
        let Ok(mut lines) = member.request_stream(core, PeerRecords, &NoParams {}).await else {
            return false;
        };
        while let Ok(Some(line)) = lines.next_line().await {
            match serde_json::from_slice::<PeerUpdate>(&line) {
                Ok(update) => gateway
                    .tunnels
                    .wireguard()
                    .with_device_mut(|device, now| device.merge_update(update, now)),
                Err(error) => {
                    tracing::warn!(
                                            node = member.name,
                                            %error,
                                            "cannot parse a WireGuard peer update from another node; requesting that node's \
                                             updates again. Until that succeeds, WireGuard tunnels may recover more slowly \
                                             after a failover"
                    );
                    return false;
                }
            };
            has_received = true;
        }
        has_received
    };
    while settings.wait_for(Option::is_some).await.is_ok() {
        tokio::select! {
            // The member ends the stream at each policy change. A handshake in the gap would not survive its crash.
            has_worked = receive_updates() => {
                tokio::time::sleep(if has_worked { CHANGE_BATCH_DELAY } else { PEER_RESUBSCRIBE_DELAY }).await
            }
            _ = settings.changed() => {}
        }
    }
}

impl Gateway {
    /// Forgets the highest handshake timestamp of a WireGuard peer, and replicates the reset to all nodes.
    pub(crate) fn reset_wireguard_timestamp(&self, peer_name: &str) {
        self.tunnels
            .wireguard()
            .with_device_mut(|device, now| device.reset_initiation_timestamp(peer_name, now));
    }

    /// Streams the state of all WireGuard peers to another node, followed by changes, until that node
    /// disconnects or the policy changes.
    pub(crate) async fn stream_wireguard_updates(
        self: Arc<Self>,
        sender: mpsc::Sender<Result<Bytes, Infallible>>,
    ) {
        let (wireguard, settings) = (self.tunnels.wireguard(), self.wireguard_settings.subscribe());
        let (mut changes, mut sent_seq) = (wireguard.subscribe_replicated_state_changes(), 0);
        // Stop when the settings change. They may create a new WireGuard device, whose change sequence
        // numbers start over.
        while settings.has_changed().is_ok_and(|has_changed| !has_changed) {
            let newest_seq = *changes.borrow_and_update();
            let Some((update, last_seq)) =
                wireguard.with_device(|device, now| device.peer_update_after_seq(sent_seq, now))
            else {
                return;
            };
            sent_seq = last_seq;
            // Serialization cannot fail, because the value contains no map.
            let mut line = serde_json::to_vec(&update).unwrap_or_default();
            line.push(b'\n');
            if sender.send(Ok(line.into())).await.is_err() {
                return;
            }
            if sent_seq >= newest_seq {
                let _ = tokio::time::timeout(WIREGUARD_CLOCK_SYNC_INTERVAL, changes.changed()).await;
                tokio::time::sleep(CHANGE_BATCH_DELAY).await;
            }
        }
    }

    fn merge_federation_record(&self, record: FederationRecord) {
        let ended_tunnels = lock(&self.federations).merge_record(record, self.clock.now());
        self.tunnels.close(ended_tunnels, "the VPN session is no longer valid; authenticate again");
        self.wake_federation_replication();
    }

    /// Streams the records of all federations (shared VPN logins) to another node, followed by changes, until
    /// that node disconnects.
    pub(crate) async fn stream_federations(self: Arc<Self>, sender: mpsc::Sender<Result<Bytes, Infallible>>) {
        let (mut changes, mut sent_seq) = (self.federation_change_signal.subscribe(), 0);
        loop {
            changes.borrow_and_update();
            let (records, newest_seq) = lock(&self.federations).changes_after(sent_seq, self.clock.now());
            sent_seq = newest_seq;
            for chunk in records.chunks(64) {
                let mut text = Vec::new();
                for record in chunk {
                    // Serialization cannot fail, because the record has no map with non-string keys.
                    text.extend(serde_json::to_vec(record).unwrap_or_default());
                    text.push(b'\n');
                }
                if sender.send(Ok(text.into())).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = sender.closed() => return,
            }
            tokio::time::sleep(CHANGE_BATCH_DELAY).await;
        }
    }
}
