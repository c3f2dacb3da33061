//! Monitors replication, keeps the summary in this node's heartbeats current, and tells the engines which
//! interfaces are down on the peers, and which peers are drained.

use super::{NodeHealth, collect};
use crate::node::Node;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::route::PortSet;
use tidegate_dataplane::time::Now;
use tidegate_health::condition::Condition;
use tidegate_health::drained::DrainMonitor;
use tidegate_health::replication::{LinkProgress, ReplicationMonitor};
use tidegate_netlink::MirrorUpdate;
use tidegate_sync::forwarding_advert::ForwardingAdvert;
use tidegate_util::lock;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// What the engines know of the peers' health.
#[derive(Clone, PartialEq, Default)]
struct PeerHealth {
    ports_down: Vec<(u16, PortSet)>,
    drained: BTreeSet<u16>,
}

/// Never returns.
pub(crate) async fn advertise_health(node: Arc<Node>) {
    let (mut elections, mut kernel_updates) =
        (node.redundancy.watch_election(), node.core.kernel_mirror.subscribe_updates());
    let mut monitor = ReplicationMonitor::default();
    let mut previous_fitness: u8 = u8::MAX;
    let mut drains = DrainMonitor::default();
    let mut known_to_workers: Option<PeerHealth> = Some(PeerHealth::default());
    loop {
        let (election, ports) = (elections.borrow_and_update().clone(), ports_up(&kernel_updates.borrow()));
        let now: Now = node.core.clock.now();
        let links: Vec<LinkProgress> =
            election.forwarding_adverts.keys().map(|peer| node.replication.link_progress(*peer)).collect();
        record_unreplicated_peers(&node, monitor.failed_peers(&links, now));

        // A starting node does not know yet whether its peers are alive.
        let awaits_peer: bool = node.redundancy.is_drained_without_peer() && node.replication.is_in_sync();
        let NodeHealth { advert, ports_down_on_peers, conditions, .. } = collect(&node, None);
        if awaits_peer && !conditions.contains(&Condition::Alone) {
            // The adverts must continue on a stalled disk.
            let redundancy = node.redundancy.clone();
            tokio::task::spawn_blocking(move || redundancy.record_return_of_peer());
        }
        // A momentary problem, such as the activation of a policy, must not make a drained peer announce routes.
        let advert: Option<ForwardingAdvert> = advert.map(|it| ForwardingAdvert {
            fitness: std::mem::replace(&mut previous_fitness, it.fitness).min(it.fitness),
            ..it
        });
        node.redundancy.publish_forwarding_advert(advert, now);
        let peers = PeerHealth {
            ports_down: ports_down_on_peers,
            drained: drains.update(advert, &election.forwarding_adverts, now),
        };
        if known_to_workers.as_ref() != Some(&peers) {
            let PeerHealth { ports_down, drained } = peers.clone();
            let update = move |engine: &mut Engine, _: Now| {
                engine.forwarder.set_ports_down_on_peers(ports_down.clone());
                engine.shard_state.set_drained_peers(drained.clone());
            };
            let unresponsive_workers: Vec<u16> = node.core.workers.run_on_all(update).await.1;
            known_to_workers = unresponsive_workers.is_empty().then_some(peers);
        }
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            Ok(()) = elections.changed() => {}
            Ok(_) = kernel_updates.wait_for(|update| ports_up(update) != ports) => {}
        }
    }
}

fn ports_up(update: &MirrorUpdate) -> PortSet {
    update.forwarding_state.port_infos.iter().filter(|info| info.up).map(|info| info.id).collect()
}

fn record_unreplicated_peers(node: &Node, peers: BTreeSet<u16>) {
    let mut known = lock(&node.unreplicated_peers);
    for peer in peers.difference(&known) {
        tracing::error!("node {peer} is running, but sessions are not being replicated to it");
    }
    *known = peers;
}
