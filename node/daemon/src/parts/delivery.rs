//! Delivers policies, address lists, route snapshots, virtual addresses and the ageing state to the workers,
//! and retries until each worker has them.
//!
//! Each worker has one task per kind of update, which reads the desired state from a `watch` channel. A slow
//! worker skips outdated values but always receives the latest.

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

/// Delay before retrying a worker that did not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Retry interval for starting the scan that re-evaluates sessions after an address list change, while the
/// worker's previous scan is still running.
const WALK_LOOK: Duration = Duration::from_millis(25);

/// Receiver for the current contents of the address lists.
type Listed = watch::Receiver<Arc<ListedAddresses>>;

/// The policy that all workers should enforce. Requests are identified by `serial`, because a revision number
/// can recur after a rollback.
#[derive(Clone, Default)]
pub(crate) struct WantedPolicy {
    serial: u64,
    pub(crate) policy: Option<Arc<Policy>>,
    /// The policy is awaiting confirmation and may be rolled back.
    is_on_trial: bool,
}

/// Sends updates to the workers and tracks what each worker has acknowledged.
#[derive(Clone)]
pub(crate) struct Delivery {
    wanted: Arc<watch::Sender<WantedPolicy>>,
    pressure: Arc<watch::Sender<Pressure>>,
    addresses: Arc<watch::Sender<Arc<VirtualAddresses>>>,
    taken: Vec<watch::Receiver<u64>>,
    routes: Vec<watch::Receiver<Option<Arc<Snapshot>>>>,
}

impl Delivery {
    /// Starts the delivery tasks. Assumes that the workers already have `policy`.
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

    /// Returns the workers whose route snapshot does not yet show all of `ports` as up. Such a worker drops
    /// packets for those interfaces.
    pub(crate) fn workers_without(&self, ports: impl Iterator<Item = PortId> + Clone) -> Vec<u16> {
        let lacks = |routes: &watch::Receiver<Option<Arc<Snapshot>>>| {
            let has = |snapshot: &Arc<Snapshot>, id| snapshot.port(id).is_some_and(|port| port.up);
            !routes.borrow().as_ref().is_some_and(|snapshot| ports.clone().all(|id| has(snapshot, id)))
        };
        let all = self.routes.iter().enumerate();
        all.filter(|(_, routes)| lacks(routes)).map(|(worker, _)| worker as u16).collect()
    }

    /// Sends a confirmed policy to all workers. With `None`, they drop all traffic. Returns a serial number
    /// for [`Delivery::taken`].
    pub(crate) fn put(&self, policy: Option<Arc<Policy>>) -> u64 {
        self.want(policy, false)
    }

    /// Like `put`, for a policy that is awaiting confirmation. Sessions that it denies are suspended until
    /// [`Delivery::confirm`] is called or another policy arrives.
    pub(crate) fn put_on_trial(&self, policy: Arc<Policy>) -> u64 {
        self.want(Some(policy), true)
    }

    /// Confirms the current policy if it is awaiting confirmation, which ends the sessions that it denies.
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

    /// Sends the table pressure state to all workers if it has changed.
    pub(crate) fn press(&self, pressure: Pressure) {
        self.pressure.send_if_modified(|now| std::mem::replace(now, pressure) != pressure);
    }

    /// Sends the virtual addresses to all workers, which answer for them while this node is the active node.
    pub(crate) fn address(&self, addresses: Arc<VirtualAddresses>) {
        self.addresses.send_replace(addresses);
    }

    /// Subscribes to the policy that the workers should enforce.
    pub(crate) fn policies(&self) -> watch::Receiver<WantedPolicy> {
        self.wanted.subscribe()
    }

    /// Waits until every worker has acknowledged the policy with this serial number, or a newer one. From
    /// then on, that policy applies to all packets, and each live session is re-evaluated before its next
    /// packet.
    pub(crate) async fn taken(&self, serial: u64) {
        let waits = self.taken.iter().map(|taken| {
            let mut taken = taken.clone();
            async move { drop(taken.wait_for(|s| *s >= serial).await) }
        });
        futures::future::join_all(waits).await;
    }

    /// Returns true if every worker acknowledges the latest policy within the timeout.
    pub(crate) async fn is_taken(&self, within: Duration) -> bool {
        let serial = self.wanted.borrow().serial;
        self.without(serial, within).await.is_empty()
    }

    /// Returns the workers that do not acknowledge `serial` within the timeout. They receive the policy as
    /// soon as they resume.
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

    /// Waits until every worker's route snapshot maps these interfaces to these zones. Interfaces that are
    /// absent from a snapshot are ignored.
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
            // The worker returns the previous policy, so that the last reference is dropped here and not on
            // the worker.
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

/// Delivers address list changes to one worker. New flows use the new lists at once. Live sessions are
/// re-evaluated in scans, each covering all changes since the previous scan began.
async fn deliver_lists(workers: NodeWorkers, worker: u16, mut wanted: Listed) {
    let (mut had, mut changed) = (wanted.borrow().clone(), Arc::<AddressRanges>::default());
    loop {
        tokio::select! {
            news = wanted.changed() => {
                if news.is_err() {
                    return;
                }
                // The worker reads the channel itself, as in `deliver_policies`, so older lists can never
                // replace newer ones.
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
            // The worker returns the previous addresses, so that they are freed here.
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
        // Fails if delivery counts as complete without the worker's acknowledgement, which would hide the
        // hung worker.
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
        // Fails if delivery is tracked by revision number, because a rollback would then look complete before
        // it is.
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
