//! Replicates the state of federations (shared VPN logins, B8) and WireGuard peers. Each node subscribes to
//! the updates of every other node. The state travels only over the connections between members and is never
//! written to disk.

use super::Gateway;
use crate::parts::core::NodeCore;
use crate::parts::members::{OtherMember, others};
use crate::parts::replicate::Replication;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::lock;
use tidegate_api::question::{GatewayRecords, Nothing, PeerRecords};
use tidegate_gateway::record::FederationRecord;
use tidegate_gateway::wireguard::PeerNews;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

/// Interval for refreshing the set of nodes to subscribe to. It is short because a node that has just
/// returned may have to take over at once.
const LOOK: Duration = Duration::from_millis(250);
/// Delay before resubscribing to a node.
const AGAIN: Duration = Duration::from_millis(250);
/// Changes within this interval are sent as one batch.
const GATHER: Duration = Duration::from_millis(2);
/// Maximum interval between WireGuard updates to another node, even if no peer has changed. Each update
/// carries the gateway's clock, and clocks drift and can be stepped.
const TIME_EVERY: Duration = Duration::from_secs(1);

/// Subscribes to all other nodes while the policy has a VPN gateway. Never returns.
pub(super) async fn follow(core: Arc<NodeCore>, gateway: Arc<Gateway>, replication: Arc<Replication>) {
    let mut tasks = JoinSet::new();
    let mut followed: BTreeMap<u16, AbortHandle> = BTreeMap::new();
    loop {
        let is_there = gateway.settings.load().is_some() || gateway.peer_settings.borrow().is_some();
        let wanted = if is_there { others(&core, &replication) } else { Vec::new() };
        followed.retain(|id, task| {
            let stays = wanted.iter().any(|member| member.id == *id);
            if !stays {
                task.abort();
            }
            stays
        });
        for member in wanted {
            followed.entry(member.id).or_insert_with(|| {
                let (core, gateway, member) = (core.clone(), gateway.clone(), member.patiently());
                tasks.spawn(async move {
                    tokio::join!(
                        learn_federations(&core, &gateway, &member),
                        learn_peers(&core, &gateway, &member)
                    );
                })
            });
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn learn_federations(core: &NodeCore, gateway: &Gateway, member: &OtherMember) {
    loop {
        if let Ok(mut lines) = member.follow(core, GatewayRecords, &Nothing {}).await {
            while let Ok(Some(line)) = lines.next().await {
                match serde_json::from_slice::<FederationRecord>(&line) {
                    Ok(record) => gateway.learn(record),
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
        tokio::time::sleep(AGAIN).await;
    }
}

/// Receives a member's WireGuard peer updates. They use a separate API endpoint, because release 0.3 closes
/// the stream of login (federation) records on an unknown line. Resubscribes after each policy change,
/// because records of peers that were unknown until then were ignored.
async fn learn_peers(core: &NodeCore, gateway: &Gateway, member: &OtherMember) {
    let mut settings = gateway.peer_settings.subscribe();
    let learn = async || {
        let Ok(mut lines) = member.follow(core, PeerRecords, &Nothing {}).await else { return };
        while let Ok(Some(line)) = lines.next().await {
            match serde_json::from_slice::<PeerNews>(&line) {
                Ok(news) => gateway.tunnels.wireguard().change(|device, now| device.learn(news, now)),
                Err(error) => {
                    return tracing::warn!(
                        node = member.name,
                        %error,
                        "cannot parse a WireGuard peer update from another node; requesting that node's \
                         updates again. Until that succeeds, WireGuard tunnels may recover more slowly \
                         after a failover"
                    );
                }
            };
        }
    };
    while settings.wait_for(Option::is_some).await.is_ok() {
        tokio::select! {
            () = learn() => tokio::time::sleep(AGAIN).await,
            _ = settings.changed() => {}
        }
    }
}

impl Gateway {
    /// Streams the state of all WireGuard peers to another node, followed by changes, until that node
    /// disconnects or the policy changes.
    pub(crate) async fn tell_of_peers(self: Arc<Self>, sender: mpsc::Sender<Result<Bytes, Infallible>>) {
        let (wireguard, settings) = (self.tunnels.wireguard(), self.peer_settings.subscribe());
        let (mut changes, mut told) = (wireguard.changes(), 0);
        // Stop when the settings change. They may create a new WireGuard device, whose change sequence
        // numbers start over.
        while settings.has_changed().is_ok_and(|has_changed| !has_changed) {
            let newest = *changes.borrow_and_update();
            let Some((news, until)) = wireguard.look(|device, now| device.news_after(told, now)) else {
                return;
            };
            told = until;
            // Serialization cannot fail, because the value contains no map.
            let mut line = serde_json::to_vec(&news).unwrap_or_default();
            line.push(b'\n');
            if sender.send(Ok(line.into())).await.is_err() {
                return;
            }
            if told >= newest {
                let _ = tokio::time::timeout(TIME_EVERY, changes.changed()).await;
                tokio::time::sleep(GATHER).await;
            }
        }
    }

    fn learn(&self, record: FederationRecord) {
        let ended = lock(&self.federations).learn(record, self.started.reading());
        self.tunnels.close(ended, "the VPN session is no longer valid; authenticate again");
        self.tell_others();
    }

    /// Streams the records of all federations (shared VPN logins) to another node, followed by changes, until
    /// that node disconnects.
    pub(crate) async fn tell(self: Arc<Self>, sender: mpsc::Sender<Result<Bytes, Infallible>>) {
        let (mut changes, mut told) = (self.changes.subscribe(), 0);
        loop {
            changes.borrow_and_update();
            let (records, newest) = lock(&self.federations).changes_after(told, self.started.reading());
            told = newest;
            for some in records.chunks(64) {
                let mut text = Vec::new();
                for record in some {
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
            tokio::time::sleep(GATHER).await;
        }
    }
}
