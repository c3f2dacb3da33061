//! Keeps this node's priority and health for each redundancy group up to date, and sends the virtual
//! addresses to the engines and interfaces.

use super::drain::DrainedWhy;
use super::rivals::Rival;
use super::standalone::LoneHolder;
use super::terms::{Failures, Own, TermFacts};
use super::{Compared, Redundancy};
use crate::parts::core::NodeCore;
use crate::parts::journal::Happening;
use crate::parts::ports::PortRuntimes;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::{Lack, loses_by_move};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::{GroupId, VirtualAddresses};
use tidegate_dataplane::route::PortId;
use tidegate_netlink::Update;
use tidegate_rules::{Group, Monitor, Policy};
use tokio::time::MissedTickBehavior;

/// Interval for probing monitored neighbours and re-evaluating recent failures.
const LOOK: Duration = Duration::from_secs(1);
/// Maximum wait for the interfaces to come up at startup.
const PORTS_MAX: Duration = Duration::from_secs(2);
/// Maximum wait at shutdown for other nodes to take over the groups.
const HAND_OVER_MAX: Duration = Duration::from_millis(500);
/// Time to keep forwarding after a handover, so that hosts can learn the new active node. It covers two
/// announcements.
const LINGER: Duration = Duration::from_millis(250);
/// Interval at which a standalone node checks whether another node answers for a group that it is waiting to
/// activate.
const LOOK_ALONE: Duration = Duration::from_millis(50);

/// Tracks the policy, interfaces and neighbours, and runs the `group.notify` command. Never returns.
pub(crate) async fn follow(core: Arc<NodeCore>, groups: Arc<Redundancy>, runtimes: PortRuntimes) {
    let about = |group| (core.name(), addresses(&groups.own(), &core.config.ports, group));
    tokio::join!(groups.notifier.run(about), keep(&core, &groups, &runtimes));
}

/// Waits for the interfaces to come up, so that their brief absence at startup does not count as a failure.
async fn wait_for_ports(core: &NodeCore) {
    let mut updates = core.mirror.updates();
    let count = core.config.ports.len();
    let are_up = |update: &Update| update.derived.infos.iter().filter(|info| info.up).count() == count;
    drop(tokio::time::timeout(PORTS_MAX, updates.wait_for(are_up)).await);
}

async fn keep(core: &NodeCore, it: &Arc<Redundancy>, runtimes: &PortRuntimes) {
    wait_for_ports(core).await;
    let (mut updates, mut policies) = (core.mirror.updates(), core.delivery.policies());
    let (mut memberships, mut drained) = (core.membership.watch(), it.drained.watch());
    let mut comparisons = it.compared.subscribe();
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut failures, mut told, mut holder) = (Failures::default(), None, None);
    loop {
        let update = updates.borrow_and_update().clone();
        let policy = policies.borrow_and_update().policy.clone();
        let out = *drained.borrow_and_update();
        let alone = memberships.borrow_and_update().is_none();
        let groups = policy.as_deref().map_or(&[][..], Policy::groups);
        let compared = comparisons.borrow_and_update().clone();
        let facts = TermFacts {
            node: &core.name(),
            ports: &core.config.ports,
            derived: &update.derived,
            runtimes,
            out,
            common: &compared.lacks,
            now: core.started.reading(),
        };
        let mut own = failures.judge(groups, &facts);
        own.worse = worse(&own, &compared);
        if told.as_ref() != Some(&own.addresses) && tell(core, &own.addresses).await {
            told = Some(own.addresses.clone());
        }
        say_problems(core, &it.own(), &own, out);
        let own = Arc::new(own);
        it.own.send_if_modified(|before| {
            let changed = *before != own;
            before.clone_from(&own);
            changed
        });
        if alone {
            holder.get_or_insert_with(|| LoneHolder::new(core, it)).look(core);
        } else {
            holder = None;
        }
        let looks_alone = holder.as_ref().is_some_and(LoneHolder::is_waiting);
        tokio::select! {
            _ = look.tick() => {
                ask_neighbours(core, groups, &facts);
                it.tell_of_rivals(core);
            }
            () = tokio::time::sleep(LOOK_ALONE), if looks_alone => {}
            changed = updates.changed() => if changed.is_err() { return std::future::pending().await },
            _ = policies.changed() => {}
            _ = drained.changed() => {}
            _ = comparisons.changed() => {}
            _ = memberships.changed() => {}
        }
    }
}

/// Sends the virtual addresses to the interfaces and then to the engines. Returns true if the interfaces
/// accepted them. A host whose request arrives in between gets no reply and retries.
async fn tell(core: &NodeCore, addresses: &Arc<VirtualAddresses>) -> bool {
    let (ports, by_port) = (core.ports.clone(), addresses.by_port());
    let set = tokio::task::spawn_blocking(move || ports.set_virtual(by_port)).await;
    let set = set.unwrap_or_else(|e| Err(e.to_string()));
    if let Err(error) = &set {
        tracing::error!(
            %error,
            "cannot set up an interface to receive traffic for its virtual addresses; they may be \
             unreachable until a retry succeeds"
        );
    }
    core.delivery.address(addresses.clone());
    set.is_ok()
}

/// Probes the monitored neighbours, because their reachability is unknown without traffic.
fn ask_neighbours(core: &NodeCore, groups: &[Group], facts: &TermFacts<'_>) {
    let monitors = groups.iter().flat_map(|group| &group.monitors);
    for monitor in monitors {
        if let Monitor::Neighbour(address) = monitor
            && let Some(port) = facts.port_to(*address)
        {
            core.resolver.confirm(port, Addr::from(*address));
        }
    }
}

/// Returns the (group, node) pairs for which that node reports a readiness issue that this node does not
/// have. Ignores `Drained` and `FailedLately`.
fn worse(own: &Own, compared: &Compared) -> Vec<(GroupId, u16)> {
    let mut worse = Vec::new();
    for terms in &own.terms {
        let mine = own.all_lacks.get(&terms.group).map_or(&[][..], Vec::as_slice);
        for (node, told) in &compared.others {
            let theirs = told.groups.get(&terms.group.0).map_or(&[][..], Vec::as_slice);
            if !loses_by_move(theirs, mine).is_empty() {
                worse.push((terms.group, *node));
            }
        }
    }
    worse
}

/// Returns the reasons why this node is not ready for a group. A daemon that is stopping advertises itself
/// to its peers as drained, but no operator has drained it.
fn not_ready_reasons(lacks: &[Lack], out: DrainedWhy) -> String {
    let reason = |lack: &Lack| match lack {
        Lack::Drained if !out.drained => "the daemon is stopping".to_owned(),
        Lack::NotForwarding { port } => {
            format!("interface {port} is not forwarding packets (check `dmesg` for NIC driver errors)")
        }
        _ => lack.to_string(),
    };
    lacks.iter().map(reason).collect::<Vec<_>>().join("; ")
}

fn say_problems(core: &NodeCore, before: &Own, now: &Own, out: DrainedWhy) {
    for (id, lacks) in &now.lacks {
        if before.lacks.get(id) != Some(lacks) {
            let (group, cause) = (id.0, not_ready_reasons(lacks, out));
            tracing::warn!(
                group,
                "this node is not ready to be the active node of the redundancy group: {cause}"
            );
            core.journal.note(Happening::MonitorFailed { group, cause });
        }
    }
    for id in before.lacks.keys().filter(|id| !now.lacks.contains_key(id)) {
        tracing::info!(
            group = id.0,
            "this node has recovered and is ready to be the active node of the redundancy group"
        );
        core.journal.note(Happening::MonitorWell { group: id.0 });
    }
}

fn addresses(own: &Own, ports: &[PortConfig], group: GroupId) -> String {
    let of_group = own.addresses.addresses.iter().filter(|it| it.group == group);
    let named =
        of_group.filter_map(|it| Some(format!("{}={}", ports.get(usize::from(it.port.0))?.name, it.address)));
    named.collect::<Vec<_>>().join(" ")
}

impl Redundancy {
    /// Hands the groups over to other nodes before shutdown, while this node still answers for the virtual
    /// addresses. Gives up after `HAND_OVER_MAX`.
    pub(crate) async fn hand_over(&self) {
        let has_others = !self.shown.borrow().adverts.is_empty();
        if has_others && self.holds_any() {
            self.drained.end();
            let mut shown = self.shown();
            let gone = shown.wait_for(|shown| shown.groups.iter().all(|group| group.turn == 0));
            if tokio::time::timeout(HAND_OVER_MAX, gone).await.is_ok() {
                tokio::time::sleep(LINGER).await;
            }
        }
    }

    /// Records that another machine claimed a virtual address for which this node is active.
    pub(crate) fn held_elsewhere(&self, port: PortId, address: Addr, mac: Mac) {
        let own = self.own();
        let its = own.addresses.addresses.iter().find(|it| it.port == port && it.address == address);
        if let Some(group) = its.map(|it| it.group) {
            self.rivals.note(Rival { group, port, address, mac }, self.turn(group), Instant::now());
        }
    }

    fn turn(&self, group: GroupId) -> u32 {
        self.shown.borrow().group(group).map_or(0, |group| group.turn)
    }

    fn tell_of_rivals(&self, core: &NodeCore) {
        for Rival { port, address, mac, .. } in self.rivals.new_ones(|group| self.turn(group), Instant::now())
        {
            let port = port.0;
            let interface = core.config.ports.get(usize::from(port)).map_or("?", |port| &port.name);
            tracing::error!(
                port,
                %address,
                %mac,
                "address conflict on interface {interface}: another machine is using a virtual address \
                 that is active on this node. Check for a second active node, or a host with the same \
                 address"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_daemon_is_not_reported_as_drained() {
        let stopping = DrainedWhy { ends: true, ..DrainedWhy::default() };
        assert_eq!(not_ready_reasons(&[Lack::Drained], stopping), "the daemon is stopping");
        let drained = DrainedWhy { drained: true, ..DrainedWhy::default() };
        assert_eq!(not_ready_reasons(&[Lack::Drained], drained), "the node is drained");
    }
}
