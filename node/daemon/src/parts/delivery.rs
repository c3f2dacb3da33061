//! Hands policies, address lists, route snapshots, virtual addresses and ageing epochs to the workers, and keeps at it until each has them.
//!
//! One task a worker, with what is wanted in a `watch`: a worker that is slow skips what has become
//! old and gets the newest, and never misses the last.

use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::Pressure;
use tidegate_dataplane::group::VirtualAddresses;
use tidegate_dataplane::route::{PortId, Snapshot};
use tidegate_netlink::{PortBinding, Update};
use tidegate_rules::{AddressRanges, ListedAddresses, Policy};
use tidegate_workers::{NoWorkerAnswer, NodeWorkers};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Pause after a worker gave no answer.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How soon a worker is asked again whether it has time for another walk over its sessions.
const WALK_LOOK: Duration = Duration::from_millis(25);

/// What lists hold, as it changes.
type Listed = watch::Receiver<Arc<ListedAddresses>>;

/// The policy that all workers should have; the count of such wishes tells them apart, as a revision
/// cannot: it may come back.
#[derive(Clone, Default)]
pub(crate) struct WantedPolicy {
    serial: u64,
    pub(crate) policy: Option<Arc<Policy>>,
    /// The one before may come back.
    is_on_trial: bool,
}

/// What each worker has in force.
#[derive(Clone)]
pub(crate) struct Delivery {
    wanted: Arc<watch::Sender<WantedPolicy>>,
    pressure: Arc<watch::Sender<Pressure>>,
    addresses: Arc<watch::Sender<Arc<VirtualAddresses>>>,
    taken: Vec<watch::Receiver<u64>>,
    routes: Vec<watch::Receiver<Option<Arc<Snapshot>>>>,
}

impl Delivery {
    /// Starts the tasks. Workers are taken to have that policy already.
    pub(crate) fn start(
        workers: &NodeWorkers,
        (policy, lists): (Option<Arc<Policy>>, Listed),
        updates: watch::Receiver<Update>,
        tasks: &mut JoinSet<()>,
    ) -> Delivery {
        let (wanted, _) = watch::channel(WantedPolicy { serial: 0, policy, is_on_trial: false });
        let (pressure, _) = watch::channel(Pressure::default());
        let addresses = watch::Sender::<Arc<VirtualAddresses>>::default();
        let (taken, routes) = (0..workers.count())
            .map(|worker| {
                let (sender, taken) = watch::channel(0);
                tasks.spawn(deliver_policies(
                    workers.clone(),
                    worker,
                    (wanted.subscribe(), lists.clone()),
                    sender,
                ));
                tasks.spawn(deliver_lists(workers.clone(), worker, lists.clone()));
                tasks.spawn(deliver_pressure(workers.clone(), worker, pressure.subscribe()));
                tasks.spawn(deliver_addresses(workers.clone(), worker, addresses.subscribe()));
                let (sender, routes) = watch::channel(None);
                tasks.spawn(deliver_routes(workers.clone(), worker, updates.clone(), sender));
                (taken, routes)
            })
            .unzip();
        let (wanted, pressure, addresses) = (Arc::new(wanted), Arc::new(pressure), Arc::new(addresses));
        Delivery { wanted, pressure, addresses, taken, routes }
    }

    /// Workers that have no route snapshot yet in which all these ports are up: what they get for
    /// one of them, they drop.
    pub(crate) fn workers_without(&self, ports: impl Iterator<Item = PortId> + Clone) -> Vec<u16> {
        let lacks = |routes: &watch::Receiver<Option<Arc<Snapshot>>>| {
            let has = |snapshot: &Arc<Snapshot>, id| snapshot.port(id).is_some_and(|port| port.up);
            !routes.borrow().as_ref().is_some_and(|snapshot| ports.clone().all(|id| has(snapshot, id)))
        };
        let all = self.routes.iter().enumerate();
        all.filter(|(_, routes)| lacks(routes)).map(|(worker, _)| worker as u16).collect()
    }

    /// Has all workers take that policy for good, or none at all; they drop everything then. Returns the number to
    /// ask [`Delivery::taken`] by.
    pub(crate) fn put(&self, policy: Option<Arc<Policy>>) -> u64 {
        self.want(policy, false)
    }

    /// The same for a policy on trial, until [`Delivery::confirm`] or another one comes: sessions that it denies wait for that.
    pub(crate) fn put_on_trial(&self, policy: Arc<Policy>) -> u64 {
        self.want(Some(policy), true)
    }

    /// The policy that workers are to have stays, if it was on trial: sessions that it denies end.
    pub(crate) fn confirm(&self) {
        self.wanted.send_if_modified(|wanted| {
            wanted.serial += u64::from(wanted.is_on_trial);
            std::mem::take(&mut wanted.is_on_trial)
        });
    }

    fn want(&self, policy: Option<Arc<Policy>>, is_on_trial: bool) -> u64 {
        let mut serial = 0;
        self.wanted.send_modify(|wanted| {
            serial = wanted.serial + 1;
            *wanted = WantedPolicy { serial, policy, is_on_trial };
        });
        serial
    }

    /// Has all workers go by that from now on.
    pub(crate) fn press(&self, pressure: Pressure) {
        self.pressure.send_if_modified(|now| std::mem::replace(now, pressure) != pressure);
    }

    /// Has all workers answer for these virtual addresses, while the node holds them.
    pub(crate) fn address(&self, addresses: Arc<VirtualAddresses>) {
        self.addresses.send_replace(addresses);
    }

    /// The policy that workers are to have, and a way to wait for the next.
    pub(crate) fn policies(&self) -> watch::Receiver<WantedPolicy> {
        self.wanted.subscribe()
    }

    /// Waits until every worker has taken what was put with that number, or something newer: whatever it
    /// processes from then on goes by it, and a live session is judged again before its next packet.
    pub(crate) async fn taken(&self, serial: u64) {
        let waits = self.taken.iter().map(|taken| {
            let mut taken = taken.clone();
            async move { drop(taken.wait_for(|s| *s >= serial).await) }
        });
        futures::future::join_all(waits).await;
    }

    /// Whether every worker has the policy that it should have, within that time.
    pub(crate) async fn is_taken(&self, within: Duration) -> bool {
        let serial = self.wanted.borrow().serial;
        self.without(serial, within).await.is_empty()
    }

    /// Workers that have not taken it within that time. They do as soon as they run again.
    pub(crate) async fn without(&self, serial: u64, patience: Duration) -> Vec<u16> {
        let waits = self.taken.iter().enumerate().map(|(worker, taken)| {
            let mut taken = taken.clone();
            async move {
                let reached = taken.wait_for(|s| *s >= serial);
                (worker as u16, tokio::time::timeout(patience, reached).await.is_ok_and(|r| r.is_ok()))
            }
        });
        let all = futures::future::join_all(waits).await;
        all.into_iter().filter(|(_, reached)| !reached).map(|(worker, _)| worker).collect()
    }

    /// Waits until every worker knows these ports by these zones.
    pub(crate) async fn zones(&self, bindings: &[PortBinding]) {
        let told = |snapshot: &Option<Arc<Snapshot>>| {
            let Some(snapshot) = snapshot else { return false };
            bindings.iter().all(|b| snapshot.port(b.id).is_none_or(|port| port.zone == b.zone))
        };
        let waits = self.routes.iter().map(|routes| {
            let mut routes = routes.clone();
            async move { drop(routes.wait_for(told).await) }
        });
        futures::future::join_all(waits).await;
    }
}

async fn deliver_policies(
    workers: NodeWorkers,
    worker: u16,
    (mut wanted, lists): (watch::Receiver<WantedPolicy>, Listed),
    taken: watch::Sender<u64>,
) {
    while wanted.changed().await.is_ok() {
        loop {
            let WantedPolicy { serial, policy, is_on_trial } = wanted.borrow_and_update().clone();
            // The policy before comes back, and is freed here when this was its last worker.
            let lists = lists.clone();
            let set = workers.call(worker, move |engine, _| {
                let listed = engine.book.set_lists(lists.borrow().clone());
                match policy {
                    Some(policy) if is_on_trial => (listed, engine.set_policy_on_trial(policy)),
                    Some(policy) => (listed, engine.set_policy(policy)),
                    None => (listed, engine.withdraw_policy()),
                }
            });
            match set.await {
                Ok(_before) => {
                    taken.send_replace(serial);
                    break;
                }
                Err(NoWorkerAnswer(_)) => retry(worker, "policy").await,
            }
        }
    }
}

/// New flows go by new lists at once. Live sessions follow in walks, each for all that has changed since the last one began.
async fn deliver_lists(workers: NodeWorkers, worker: u16, mut wanted: Listed) {
    let (mut had, mut changed) = (wanted.borrow().clone(), Arc::<AddressRanges>::default());
    loop {
        tokio::select! {
            news = wanted.changed() => {
                if news.is_err() {
                    return;
                }
                // Read by the worker, as it is with a policy: so an older one never follows a newer one.
                let newest = wanted.clone();
                let set = workers.call(worker, move |engine, _| {
                    let now = newest.borrow().clone();
                    (engine.book.set_lists(now.clone()), now)
                });
                let Ok((before, now)) = set.await else {
                    wanted.mark_changed();
                    retry(worker, "address lists").await;
                    continue;
                };
                before.note_changes(&had, Arc::make_mut(&mut changed));
                now.note_changes(&before, Arc::make_mut(&mut changed));
                had = now;
            }
            () = tokio::time::sleep(WALK_LOOK), if !changed.is_empty() => {}
        }
        let addresses = changed.clone();
        if !changed.is_empty()
            && let Ok(true) =
                workers.call(worker, |engine, _| engine.forwarder.judge_sessions_of(addresses)).await
        {
            changed = Arc::default();
        }
    }
}

async fn deliver_pressure(workers: NodeWorkers, worker: u16, mut wanted: watch::Receiver<Pressure>) {
    while wanted.changed().await.is_ok() {
        loop {
            let pressure = *wanted.borrow_and_update();
            match workers.call(worker, move |engine, _| engine.book.set_pressure(pressure)).await {
                Ok(()) => break,
                Err(NoWorkerAnswer(_)) => retry(worker, "ageing").await,
            }
        }
    }
}

async fn deliver_addresses(
    workers: NodeWorkers,
    worker: u16,
    mut wanted: watch::Receiver<Arc<VirtualAddresses>>,
) {
    while wanted.changed().await.is_ok() {
        loop {
            let addresses = wanted.borrow_and_update().clone();
            // Those before come back, and are freed here.
            match workers
                .call(worker, move |engine, _| {
                    engine.forwarder.set_virtual_addresses(&mut engine.book, addresses)
                })
                .await
            {
                Ok(_before) => break,
                Err(NoWorkerAnswer(_)) => retry(worker, "virtual addresses").await,
            }
        }
    }
}

async fn deliver_routes(
    workers: NodeWorkers,
    worker: u16,
    mut updates: watch::Receiver<Update>,
    in_force: watch::Sender<Option<Arc<Snapshot>>>,
) {
    let mut delivered = None;
    loop {
        let snapshot = updates.borrow_and_update().snapshot.clone();
        let generation = Some(snapshot.generation());
        if delivered == generation {
            if updates.changed().await.is_err() {
                return;
            }
            continue;
        }
        let handed = snapshot.clone();
        match workers.call(worker, move |engine, _| engine.book.set_routes(handed)).await {
            Ok(()) => {
                delivered = generation;
                in_force.send_replace(Some(snapshot));
            }
            Err(NoWorkerAnswer(_)) => retry(worker, "routes").await,
        }
    }
}

async fn retry(worker: u16, what: &'static str) {
    tracing::warn!(
        worker,
        what,
        "forwarding worker {worker} did not acknowledge an update ({what}) and may still use the old \
         settings; retrying"
    );
    tokio::time::sleep(RETRY_PAUSE).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeWorkers;
    use tidegate_dataplane::names::Names;

    fn policy(revision: u32) -> Arc<Policy> {
        let report = tidegate_policy::check(crate::fake::POLICY, "p");
        let file = report.file.unwrap_or_else(|| panic!("{:?}", report.errors));
        Arc::new(tidegate_rules::compile(&file, revision, &mut Names::default()).unwrap())
    }

    #[tokio::test]
    async fn a_policy_reaches_every_worker_and_a_hung_one_is_named() {
        // Count the send as done without the worker's answer, and the hung worker is not named.
        let (_, mirror) = tidegate_netlink::KernelMirror::new(Vec::new());
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(3, 1000, &[2])));
        let mut tasks = JoinSet::new();
        let delivery = Delivery::start(
            &workers,
            (None, watch::Sender::default().subscribe()),
            mirror.updates(),
            &mut tasks,
        );
        let serial = delivery.put(Some(policy(7)));
        assert_eq!(delivery.without(serial, Duration::from_secs(3)).await, [2]);
        for worker in [0, 1] {
            let revision = workers.call(worker, |e, _| e.book.policy().map(|p| p.revision())).await;
            assert_eq!(revision, Ok(Some(7)));
        }
    }

    #[tokio::test]
    async fn an_older_revision_and_none_at_all_are_taken_like_any_other() {
        // Wait for a revision that is not lower, and going back to one counts as done before it is.
        let (_, mirror) = tidegate_netlink::KernelMirror::new(Vec::new());
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(2, 1000, &[])));
        let mut tasks = JoinSet::new();
        let delivery = Delivery::start(
            &workers,
            (None, watch::Sender::default().subscribe()),
            mirror.updates(),
            &mut tasks,
        );
        for wanted in [Some(7), Some(3), None, Some(3)] {
            let serial = delivery.put(wanted.map(policy));
            delivery.taken(serial).await;
            let (have, _) = workers.all(|e, _| e.book.policy().map(|p| p.revision())).await;
            assert_eq!(have, [(0, wanted), (1, wanted)]);
        }
    }
}
