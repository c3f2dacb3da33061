//! Delivers policies, address lists, route snapshots, virtual addresses, the table pressure and the SYN cookie
//! secret to the workers, and retries until each worker has them.
//!
//! Each worker has one task per kind of update, which reads the desired state from a `watch` channel. A slow
//! worker skips outdated values but always receives the latest.

use super::schedule_clock::{EDGE_CHECK_INTERVAL, ScheduleClock};
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::{SynCookieSecret, TablePressure};
use tidegate_dataplane::group::VirtualAddresses;
use tidegate_dataplane::route::{PortId, RouteSnapshot};
use tidegate_netlink::{MirrorUpdate, PortZoneBinding};
use tidegate_rules::{AddressListSnapshot, AddressRanges, Policy, ScheduleTime};
use tidegate_workers::{NodeWorkers, WorkerUnresponsive};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Delay before retrying a worker that did not answer.
const WORKER_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Retry interval for starting the scan that re-evaluates sessions after an address list change, while the
/// worker's previous scan is still running.
const SESSION_REEVALUATION_RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// Receiver for the current contents of the address lists.
type AddressListReceiver = watch::Receiver<Arc<AddressListSnapshot>>;

/// The policy that all workers should enforce. Requests are identified by `delivery_serial`, because a revision number
/// can recur after a rollback.
#[derive(Clone, Default)]
pub(crate) struct DesiredPolicy {
    delivery_serial: u64,
    pub(crate) policy: Option<Arc<Policy>>,
    /// The policy is awaiting confirmation and may be rolled back.
    is_unconfirmed: bool,
    /// The last confirmed policy, if an unconfirmed one has timed rules.
    rollback_target: Option<Arc<Policy>>,
    /// The newest revision that the cluster has rolled back, or 0.
    rolled_back_revision: u32,
}

/// Sends updates to the workers and tracks what each worker has acknowledged.
#[derive(Clone)]
pub(crate) struct UpdateDelivery {
    desired_policy: Arc<watch::Sender<DesiredPolicy>>,
    table_pressure: Arc<watch::Sender<TablePressure>>,
    syn_cookie_secret: Arc<watch::Sender<Option<SynCookieSecret>>>,
    virtual_addresses: Arc<watch::Sender<Arc<VirtualAddresses>>>,
    /// The serial number of the last request to acknowledge the current address lists.
    list_ack_request: Arc<watch::Sender<u64>>,
    acked_list_request_by_worker: Vec<watch::Receiver<u64>>,
    acked_policy_serial_by_worker: Vec<watch::Receiver<u64>>,
    acked_routes_by_worker: Vec<watch::Receiver<Option<Arc<RouteSnapshot>>>>,
}

impl UpdateDelivery {
    /// Starts the delivery tasks. Assumes that the workers already have `policy`.
    pub(crate) fn start(
        workers: &NodeWorkers,
        policy: Option<Arc<Policy>>,
        lists: AddressListReceiver,
        clock: &Arc<ScheduleClock>,
        updates: watch::Receiver<MirrorUpdate>,
        tasks: &mut JoinSet<()>,
    ) -> UpdateDelivery {
        let (desired_policy, _) = watch::channel(DesiredPolicy { policy, ..DesiredPolicy::default() });
        let (pressure, _) = watch::channel(TablePressure::default());
        let syn_cookie_secret: Arc<watch::Sender<Option<SynCookieSecret>>> = Arc::default();
        let virtual_addresses = watch::Sender::<Arc<VirtualAddresses>>::default();
        let list_ack_request: Arc<watch::Sender<u64>> = Arc::default();
        let mut acked_list_request_by_worker: Vec<watch::Receiver<u64>> = Vec::new();
        let (acked_policy_serial_by_worker, acked_routes_by_worker) = (0..workers.worker_count())
            .map(|worker| {
                let (sender, acked_serial) = watch::channel(0);
                tasks.spawn(
                    deliver_policies(
                        workers.clone(),
                        worker,
                        desired_policy.subscribe(),
                        lists.clone(),
                        clock.clone(),
                        sender,
                    )
                    .boxed(),
                );
                let acked_list_request: watch::Sender<u64> = watch::Sender::default();
                acked_list_request_by_worker.push(acked_list_request.subscribe());
                tasks.spawn(
                    deliver_address_lists(
                        workers.clone(),
                        worker,
                        lists.clone(),
                        list_ack_request.subscribe(),
                        acked_list_request,
                    )
                    .boxed(),
                );
                tasks.spawn(deliver_table_pressure(workers.clone(), worker, pressure.subscribe()).boxed());
                tasks.spawn(
                    deliver_syn_cookie_secret(workers.clone(), worker, syn_cookie_secret.subscribe()).boxed(),
                );
                tasks.spawn(
                    deliver_virtual_addresses(workers.clone(), worker, virtual_addresses.subscribe()).boxed(),
                );
                let (sender, routes) = watch::channel(None);
                tasks.spawn(deliver_routes(workers.clone(), worker, updates.clone(), sender).boxed());
                (acked_serial, routes)
            })
            .unzip();
        let (desired, table_pressure, virtual_addresses) =
            (Arc::new(desired_policy), Arc::new(pressure), Arc::new(virtual_addresses));
        UpdateDelivery {
            desired_policy: desired,
            table_pressure,
            syn_cookie_secret,
            virtual_addresses,
            list_ack_request,
            acked_list_request_by_worker,
            acked_policy_serial_by_worker,
            acked_routes_by_worker,
        }
    }

    /// Returns the workers whose route snapshot does not yet show all of `ports` as up. Such a worker drops
    /// packets for those interfaces.
    pub(crate) fn workers_with_stale_port_state(
        &self,
        ports: impl Iterator<Item = PortId> + Clone,
    ) -> Vec<u16> {
        let is_missing_ports = |routes: &watch::Receiver<Option<Arc<RouteSnapshot>>>| {
            let is_port_up =
                |snapshot: &Arc<RouteSnapshot>, id| snapshot.port(id).is_some_and(|port| port.up);
            !routes.borrow().as_ref().is_some_and(|snapshot| ports.clone().all(|id| is_port_up(snapshot, id)))
        };
        let all = self.acked_routes_by_worker.iter().enumerate();
        all.filter(|(_, routes)| is_missing_ports(routes)).map(|(worker, _)| worker as u16).collect()
    }

    /// Sends a confirmed policy to all workers. With `None`, they drop all traffic. Returns a serial number
    /// for [`UpdateDelivery::wait_for_worker_policy_acks`].
    pub(crate) fn set_policy(&self, policy: Option<Arc<Policy>>) -> u64 {
        self.publish_policy(policy, false, None)
    }

    /// Like `set_policy`, for a policy that is awaiting confirmation. Sessions that it denies are suspended until
    /// [`UpdateDelivery::confirm_policy`] is called or another policy arrives. An edge still ends those that
    /// `rollback_target` denies too.
    pub(crate) fn set_unconfirmed_policy(
        &self,
        policy: Arc<Policy>,
        rollback_target: Option<Arc<Policy>>,
    ) -> u64 {
        let rollback_target: Option<Arc<Policy>> = rollback_target.filter(|_| policy.has_timed_rules());
        self.publish_policy(Some(policy), true, rollback_target)
    }

    /// Confirms the current policy if it is awaiting confirmation, which ends the sessions that it denies.
    pub(crate) fn confirm_policy(&self) {
        self.desired_policy.send_if_modified(|desired| {
            desired.delivery_serial += u64::from(desired.is_unconfirmed);
            desired.rollback_target = None;
            std::mem::take(&mut desired.is_unconfirmed)
        });
    }

    /// Records the newest revision that the cluster has rolled back. A new rollback delivers the policy again, which
    /// ends the sessions that only the undone revisions permitted.
    pub(crate) fn set_rolled_back_revision(&self, revision: u32) {
        self.desired_policy.send_if_modified(|desired| {
            let is_new: bool = std::mem::replace(&mut desired.rolled_back_revision, revision) < revision;
            desired.delivery_serial += u64::from(is_new);
            is_new
        });
    }

    fn publish_policy(
        &self,
        policy: Option<Arc<Policy>>,
        is_unconfirmed: bool,
        rollback_target: Option<Arc<Policy>>,
    ) -> u64 {
        let mut delivery_serial = 0;
        self.desired_policy.send_modify(|desired| {
            delivery_serial = desired.delivery_serial + 1;
            *desired = DesiredPolicy { delivery_serial, policy, is_unconfirmed, rollback_target, ..*desired };
        });
        delivery_serial
    }

    /// Sends the table pressure state to all workers if it has changed.
    pub(crate) fn set_table_pressure(&self, pressure: TablePressure) {
        self.table_pressure.send_if_modified(|current| std::mem::replace(current, pressure) != pressure);
    }

    /// Sends the secret for SYN cookies to all workers if it has changed.
    pub(crate) fn set_syn_cookie_secret(&self, secret: SynCookieSecret) {
        self.syn_cookie_secret.send_if_modified(|current| current.replace(secret) != Some(secret));
    }

    /// Sends the virtual addresses to all workers, which answer for them while this node is the active node.
    pub(crate) fn set_virtual_addresses(&self, addresses: Arc<VirtualAddresses>) {
        self.virtual_addresses.send_replace(addresses);
    }

    /// Subscribes to the policy that the workers should enforce.
    pub(crate) fn subscribe_policy(&self) -> watch::Receiver<DesiredPolicy> {
        self.desired_policy.subscribe()
    }

    /// Waits until every worker has acknowledged the policy with this serial number, or a newer one. From
    /// then on, that policy applies to all packets, and each live session is re-evaluated before its next
    /// packet.
    pub(crate) async fn wait_for_worker_policy_acks(&self, serial: u64) {
        let waits = self.acked_policy_serial_by_worker.iter().map(|acked_serial| {
            let mut acked_serial = acked_serial.clone();
            async move { drop(acked_serial.wait_for(|s| *s >= serial).await) }
        });
        futures::future::join_all(waits).await;
    }

    /// Returns true if every worker acknowledges the latest policy within the timeout.
    pub(crate) async fn wait_for_latest_policy_ack(&self, timeout: Duration) -> bool {
        let serial = self.desired_policy.borrow().delivery_serial;
        self.unacked_workers_after_timeout(serial, timeout).await.is_empty()
    }

    /// Returns the workers that do not acknowledge `serial` within the timeout. They receive the policy as
    /// soon as they resume.
    pub(crate) async fn unacked_workers_after_timeout(&self, serial: u64, timeout: Duration) -> Vec<u16> {
        let waits = self.acked_policy_serial_by_worker.iter().enumerate().map(|(worker, acked_serial)| {
            let mut acked_serial = acked_serial.clone();
            async move {
                let acked = acked_serial.wait_for(|s| *s >= serial);
                (worker as u16, tokio::time::timeout(timeout, acked).await.is_ok_and(|r| r.is_ok()))
            }
        });
        let all = futures::future::join_all(waits).await;
        all.into_iter().filter(|(_, acked)| !acked).map(|(worker, _)| worker).collect()
    }

    /// Returns true if, within the timeout, every worker has the current address lists and blocks, and has
    /// re-evaluated the sessions that they affect.
    pub(crate) async fn wait_for_address_list_acks(&self, timeout: Duration) -> bool {
        let mut serial: u64 = 0;
        self.list_ack_request.send_modify(|last| {
            *last += 1;
            serial = *last;
        });
        let waits = self
            .acked_list_request_by_worker
            .iter()
            .cloned()
            .map(|mut acked| async move { acked.wait_for(|acked| *acked >= serial).await.is_ok() });
        let acks = tokio::time::timeout(timeout, futures::future::join_all(waits)).await;
        acks.is_ok_and(|acks| !acks.contains(&false))
    }

    /// Waits until every worker's route snapshot maps these interfaces to these zones. Interfaces that are
    /// absent from a snapshot are ignored.
    pub(crate) async fn wait_for_zone_bindings(&self, bindings: &[PortZoneBinding]) {
        let has_bindings = |snapshot: &Option<Arc<RouteSnapshot>>| {
            let Some(snapshot) = snapshot else { return false };
            bindings.iter().all(|b| snapshot.port(b.id).is_none_or(|port| port.zone == b.zone))
        };
        let waits = self.acked_routes_by_worker.iter().map(|routes| {
            let mut routes = routes.clone();
            async move { drop(routes.wait_for(has_bindings).await) }
        });
        futures::future::join_all(waits).await;
    }
}

async fn deliver_policies(
    workers: NodeWorkers,
    worker: u16,
    mut desired: watch::Receiver<DesiredPolicy>,
    lists: AddressListReceiver,
    clock: Arc<ScheduleClock>,
    acked_serial: watch::Sender<u64>,
) {
    let mut delivered: Option<Arc<Policy>> =
        desired.borrow().policy.clone().filter(|_| !desired.has_changed().unwrap_or(true));
    let mut delivered_target: Option<Arc<Policy>> = None;
    loop {
        tokio::select! {
            changed = desired.changed() => if changed.is_err() {
                return;
            },
            () = deliver_edges(&workers, worker, delivered.as_deref(), &clock) => {}
            () = deliver_edges(&workers, worker, delivered_target.as_deref(), &clock) => {}
        }
        loop {
            let DesiredPolicy {
                delivery_serial,
                policy,
                is_unconfirmed,
                rollback_target,
                rolled_back_revision,
            } = desired.borrow_and_update().clone();
            let time: ScheduleTime = clock.now();
            let [outgoing, policy, target] =
                [&delivered, &policy, &rollback_target].map(|it| Some(Arc::new(it.as_ref()?.at_time(time))));
            let incoming: Option<Arc<Policy>> = policy.clone();
            // The worker returns the previous policy, so that the last reference is dropped here and not on
            // the worker.
            let lists = lists.clone();
            let set = workers.run_on_worker(worker, move |engine, now| {
                // An edge since the last check must still reset its connections.
                outgoing.iter().for_each(|it| engine.shard_state.switch_timed_rules(it, now));
                let previous_lists = engine.shard_state.set_address_lists(lists.borrow().clone());
                engine.shard_state.set_rolled_back_revision(rolled_back_revision);
                let previous_target = engine.shard_state.set_rollback_target(target.as_deref());
                let previous_policy = match incoming {
                    Some(policy) if is_unconfirmed => engine.set_unconfirmed_policy(policy),
                    Some(policy) => engine.set_policy(policy),
                    None => engine.withdraw_policy(),
                };
                (previous_lists, previous_target, previous_policy)
            });
            match set.await {
                Ok(_before) => {
                    (delivered, delivered_target) = (policy, rollback_target);
                    acked_serial.send_replace(delivery_serial);
                    break;
                }
                Err(WorkerUnresponsive(_)) => warn_and_delay_retry(worker, "policy").await,
            }
        }
    }
}

/// Switches the timed rules of `policy`, which the worker has, whenever the time requires it. Never returns.
async fn deliver_edges(workers: &NodeWorkers, worker: u16, policy: Option<&Policy>, clock: &ScheduleClock) {
    let Some(policy) = policy.filter(|it| it.has_timed_rules()) else { return std::future::pending().await };
    let mut delivered: Option<Arc<Policy>> = None;
    loop {
        let current: Arc<Policy> = Arc::new(policy.at_time(clock.now()));
        if !delivered.as_ref().is_some_and(|it| it.has_same_active_rules(&current)) {
            let next: Arc<Policy> = current.clone();
            let switch = workers
                .run_on_worker(worker, move |engine, now| engine.shard_state.switch_timed_rules(&next, now));
            delivered = switch.await.ok().map(|()| current);
            if delivered.is_none() {
                warn_and_delay_retry(worker, "schedules").await;
            }
        }
        tokio::time::sleep(EDGE_CHECK_INTERVAL).await;
    }
}

/// Delivers address list changes to one worker. New flows use the new lists at once. Live sessions are
/// re-evaluated in scans, each covering all changes since the previous scan began. A request in `ack_requests`
/// is acknowledged once all changes that preceded it have been scanned.
async fn deliver_address_lists(
    workers: NodeWorkers,
    worker: u16,
    mut lists_receiver: AddressListReceiver,
    mut ack_requests: watch::Receiver<u64>,
    acked_request: watch::Sender<u64>,
) {
    let (mut last_delivered, mut changed_ranges) =
        (lists_receiver.borrow().clone(), Arc::<AddressRanges>::default());
    let (mut last_request, mut request_of_running_scan): (u64, u64) = (0, 0);
    loop {
        let has_work: bool = !changed_ranges.is_empty() || *acked_request.borrow() < last_request;
        tokio::select! {
            notification = lists_receiver.changed() => match notification {
                Ok(()) => lists_receiver.mark_changed(),
                Err(_) => return,
            },
            Ok(()) = ack_requests.changed() => {}
            () = tokio::time::sleep(SESSION_REEVALUATION_RETRY_INTERVAL), if has_work => {}
        }
        last_request = *ack_requests.borrow_and_update();
        if lists_receiver.borrow_and_update().has_changed() {
            // The worker reads the channel itself, as in `deliver_policies`, so older lists can never replace
            // newer ones.
            let receiver: AddressListReceiver = lists_receiver.clone();
            let set = workers.run_on_worker(worker, move |engine, _| {
                let current: Arc<AddressListSnapshot> = receiver.borrow().clone();
                (engine.shard_state.set_address_lists(current.clone()), current)
            });
            let Ok((before, current)) = set.await else {
                lists_receiver.mark_changed();
                warn_and_delay_retry(worker, "address lists").await;
                continue;
            };
            before.collect_changed_addresses(&last_delivered, Arc::make_mut(&mut changed_ranges));
            current.collect_changed_addresses(&before, Arc::make_mut(&mut changed_ranges));
            last_delivered = current;
        }
        let addresses: Arc<AddressRanges> = changed_ranges.clone();
        let was_idle = workers.run_on_worker(worker, |engine, _| match addresses.is_empty() {
            true => !engine.forwarder.is_address_list_scan_running(),
            false => engine.forwarder.start_address_list_scan(addresses),
        });
        if let Ok(true) = was_idle.await {
            let is_done: bool = std::mem::take(&mut changed_ranges).is_empty();
            acked_request.send_replace(if is_done { last_request } else { request_of_running_scan });
            request_of_running_scan = last_request;
        }
    }
}

async fn deliver_table_pressure(
    workers: NodeWorkers,
    worker: u16,
    mut desired: watch::Receiver<TablePressure>,
) {
    while desired.changed().await.is_ok() {
        loop {
            let pressure = *desired.borrow_and_update();
            match workers
                .run_on_worker(worker, move |engine, _| engine.shard_state.set_table_pressure(pressure))
                .await
            {
                Ok(()) => break,
                Err(WorkerUnresponsive(_)) => warn_and_delay_retry(worker, "ageing").await,
            }
        }
    }
}

async fn deliver_syn_cookie_secret(
    workers: NodeWorkers,
    worker: u16,
    mut desired: watch::Receiver<Option<SynCookieSecret>>,
) {
    while desired.changed().await.is_ok() {
        let Some(secret) = *desired.borrow_and_update() else { continue };
        let set =
            workers.run_on_worker(worker, move |engine, _| engine.forwarder.set_syn_cookie_secret(secret));
        if set.await.is_err() {
            desired.mark_changed();
            warn_and_delay_retry(worker, "SYN cookie secret").await;
        }
    }
}

async fn deliver_virtual_addresses(
    workers: NodeWorkers,
    worker: u16,
    mut desired: watch::Receiver<Arc<VirtualAddresses>>,
) {
    while desired.changed().await.is_ok() {
        loop {
            let addresses = desired.borrow_and_update().clone();
            // The worker returns the previous addresses, so that they are freed here.
            match workers
                .run_on_worker(worker, move |engine, _| {
                    engine.forwarder.set_virtual_addresses(&mut engine.shard_state, addresses)
                })
                .await
            {
                Ok(_before) => break,
                Err(WorkerUnresponsive(_)) => warn_and_delay_retry(worker, "virtual addresses").await,
            }
        }
    }
}

async fn deliver_routes(
    workers: NodeWorkers,
    worker: u16,
    mut updates: watch::Receiver<MirrorUpdate>,
    acked_routes: watch::Sender<Option<Arc<RouteSnapshot>>>,
) {
    let mut delivered_generation = None;
    loop {
        let snapshot = updates.borrow_and_update().snapshot.clone();
        let generation = Some(snapshot.generation());
        if delivered_generation == generation {
            if updates.changed().await.is_err() {
                return;
            }
            continue;
        }
        let snapshot_to_send = snapshot.clone();
        match workers
            .run_on_worker(worker, move |engine, _| engine.shard_state.set_routes(snapshot_to_send))
            .await
        {
            Ok(()) => {
                delivered_generation = generation;
                acked_routes.send_replace(Some(snapshot));
            }
            Err(WorkerUnresponsive(_)) => warn_and_delay_retry(worker, "routes").await,
        }
    }
}

async fn warn_and_delay_retry(worker: u16, update_kind: &'static str) {
    tracing::warn!(
        worker,
        what = update_kind,
        "forwarding worker {worker} did not acknowledge an update ({update_kind}) and may still use the old \
         settings; retrying"
    );
    tokio::time::sleep(WORKER_RETRY_DELAY).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeWorkers;
    use tidegate_dataplane::names::NameRegistry;

    fn compile_test_policy(revision: u32) -> Arc<Policy> {
        let report = tidegate_policy::check(crate::fake::PERMIT_POLICY, "p");
        let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
        Arc::new(tidegate_rules::compile(&file, revision, &mut NameRegistry::default()).unwrap())
    }

    #[tokio::test]
    async fn policy_delivery_reports_hung_worker() {
        // Fails if delivery counts as complete without the worker's acknowledgement, which would hide the
        // hung worker.
        let (_, mirror) = tidegate_netlink::KernelMirror::new(Vec::new());
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(3, 1000, &[2])));
        let mut tasks = JoinSet::new();
        let delivery = UpdateDelivery::start(
            &workers,
            None,
            watch::Sender::default().subscribe(),
            &Arc::new(ScheduleClock::new(false)),
            mirror.subscribe_updates(),
            &mut tasks,
        );
        let serial = delivery.set_policy(Some(compile_test_policy(7)));
        assert_eq!(delivery.unacked_workers_after_timeout(serial, Duration::from_secs(3)).await, [2]);
        for worker in [0, 1] {
            let revision =
                workers.run_on_worker(worker, |e, _| e.shard_state.policy().map(|p| p.revision())).await;
            assert_eq!(revision, Ok(Some(7)));
        }
    }

    #[tokio::test]
    async fn block_is_acknowledged_after_all_scans() {
        // Fails if a block counts as enforced before every worker has re-evaluated its sessions.
        let (_, mirror) = tidegate_netlink::KernelMirror::new(Vec::new());
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(2, 1000, &[])));
        let (mut tasks, lists) = (JoinSet::new(), watch::Sender::default());
        let delivery = UpdateDelivery::start(
            &workers,
            None,
            lists.subscribe(),
            &Arc::new(ScheduleClock::new(false)),
            mirror.subscribe_updates(),
            &mut tasks,
        );
        assert!(delivery.wait_for_address_list_acks(Duration::from_secs(30)).await);
        let blocked_addresses = Arc::new(AddressRanges::from_prefixes(&["192.0.2.1/32".parse().unwrap()]));
        lists.send_replace(Arc::new(AddressListSnapshot { blocked_addresses, ..Default::default() }));
        // A fake worker advances its scan only when the test runs a sweep.
        for (worker, timeout_s, is_acked) in [(0, 1, false), (1, 30, true)] {
            let sweeps = async {
                loop {
                    workers.run_on_worker(worker, |engine, now| engine.sweep_expired(now)).await.unwrap();
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::select! {
                result = delivery.wait_for_address_list_acks(Duration::from_secs(timeout_s)) => {
                    assert_eq!(result, is_acked);
                }
                () = sweeps => {}
            }
        }
    }

    #[tokio::test]
    async fn rollback_and_withdrawal_are_delivered() {
        // Fails if delivery is tracked by revision number, because a rollback would then look complete before
        // it is.
        let (_, mirror) = tidegate_netlink::KernelMirror::new(Vec::new());
        let workers = NodeWorkers::new(Arc::new(FakeWorkers::start(2, 1000, &[])));
        let mut tasks = JoinSet::new();
        let delivery = UpdateDelivery::start(
            &workers,
            None,
            watch::Sender::default().subscribe(),
            &Arc::new(ScheduleClock::new(false)),
            mirror.subscribe_updates(),
            &mut tasks,
        );
        for revision in [Some(7), Some(3), None, Some(3)] {
            let serial = delivery.set_policy(revision.map(compile_test_policy));
            delivery.wait_for_worker_policy_acks(serial).await;
            let (enforced, _) = workers.run_on_all(|e, _| e.shard_state.policy().map(|p| p.revision())).await;
            assert_eq!(enforced, [(0, revision), (1, revision)]);
        }
    }
}
