//! Builds the responses for `status`, `/livez` and `/readyz`.

use crate::node::Node;
use crate::parts::cluster::report;
use crate::parts::groups;
use crate::parts::log_queue;
use crate::parts::view;
use crate::readiness;
use crate::report::impact;
use crate::report::impact::NodeFacts;
use std::sync::atomic::Ordering;
use tidegate_api as api;
use tidegate_api::PortState;
use tidegate_api::{Lack, lock};
use tidegate_config::programs::in_the_way;
use tidegate_dataplane::engine::Summary;
use tidegate_dataplane::route::PortId;
use tidegate_workers::dataplane::DataplaneNumbers;
use tidegate_workers::numbers::Numbers;
use tidegate_xdp::XdpMode;
use tidegate_xdp::socket::SocketMode;

impl Node {
    /// Returns the current state of the ports, with counters from `numbers`.
    pub(crate) fn port_list(&self, numbers: &DataplaneNumbers) -> api::PortList {
        let update = self.core.mirror.updates().borrow().clone();
        let ports = self.core.config.ports.iter().enumerate().map(|(i, config)| {
            let id = PortId(i as u8);
            let state = update.derived.ports.get(i);
            let link = state.and_then(|s| s.link.as_ref());
            let runtime = self.port_table.get(&id).map(|r| r.clone()).unwrap_or_default();
            let c = numbers.ports.get(&id).cloned().unwrap_or_default();
            let open = link.is_some_and(|l| runtime.open == Some(l.index));
            let (word, problem) = match (link, open) {
                (Some(l), true) if l.up => (PortState::Up, runtime.problem.clone()),
                (Some(l), true) if l.admin_up => {
                    let problem = format!("no carrier on {}; check the cable and the link partner", l.name);
                    (PortState::Down, Some(problem))
                }
                (Some(l), true) => (
                    PortState::Down,
                    Some(format!("{} is administratively down; run `ip link set dev {0} up`", l.name)),
                ),
                _ => (
                    PortState::Absent,
                    runtime.problem.clone().or_else(|| state.and_then(|s| s.problem.clone())),
                ),
            };
            api::PortShow {
                name: config.name.clone(),
                id: id.0,
                zone: config.zone.clone(),
                select: config.select.to_string(),
                interface: link.map(|l| l.name.clone()),
                ifindex: link.map(|l| l.index),
                not_forwarding: word == PortState::Up && runtime.is_not_forwarding,
                xdp_mode: runtime.modes.map(|(mode, _)| match mode {
                    XdpMode::Driver => api::XdpMode::Native,
                    XdpMode::Generic => api::XdpMode::Generic,
                }),
                socket_mode: runtime.modes.map(|(_, mode)| match mode {
                    SocketMode::Copy => api::SocketMode::Copy,
                    SocketMode::ZeroCopy => api::SocketMode::ZeroCopy,
                }),
                state: word,
                problem,
                note: runtime.note.clone(),
                express: open && runtime.no_express.is_none(),
                no_express: runtime.no_express.clone(),
                mac: link.and_then(|l| l.mac).map(|m| m.to_string()),
                mtu: link.map(|l| l.mtu),
                addresses: state
                    .map_or(Vec::new(), |s| s.addresses.iter().map(ToString::to_string).collect()),
                queues: runtime.queues,
                partial_checksums: state.is_some_and(|s| s.partial_checksums),
                opened: c.opened,
                rx_packets: c.rx_packets,
                rx_bytes: c.rx_bytes,
                tx_packets: c.tx_packets,
                tx_bytes: c.tx_bytes,
                kernel_counters: c.kernel.into_iter().map(|(k, n)| (k.to_owned(), n)).collect(),
            }
        });
        api::PortList { ports: ports.collect() }
    }

    /// Returns the node's full status, which queries the workers and the other members.
    pub(crate) async fn status(&self) -> api::Status {
        let cluster = match self.core.membership.cluster() {
            Some(cluster) => Some(report::status(&cluster, &self.core.membership).await),
            None => None,
        };
        self.status_with(&self.core.workers.numbers().await, cluster)
    }

    /// Returns the status from `numbers` and local state, without querying workers or other members.
    pub(crate) fn quick_status(&self, numbers: &Numbers) -> api::Status {
        let cluster = self.core.membership.cluster();
        self.status_with(
            numbers,
            cluster.map(|c| report::status_with(&c, &self.core.membership.view(), Vec::new())),
        )
    }

    fn status_with(&self, numbers: &Numbers, cluster: Option<api::ClusterStatus>) -> api::Status {
        let ports = self.port_list(&DataplaneNumbers::default());
        let walls = lock(&self.walls).clone();
        let routes = self.route_status();
        let (capacity, in_use) =
            numbers.engines().fold((0, 0), |(c, u), (_, n)| (c + n.summary.maximum, u + n.summary.in_use));
        let fragments = numbers.engines().fold(api::FragmentUse::default(), |mut all, (_, n)| {
            all.in_use += u64::from(n.fragments.0);
            all.capacity += u64::from(n.fragments.1);
            all.evicted += n.fragment_counters.evicted;
            all
        });
        let (with, without): (Vec<_>, Vec<_>) = ports.ports.iter().partition(|port| port.express);
        let express = api::ExpressUse {
            sessions: numbers.engines().map(|(_, n)| u64::from(n.express.0)).sum(),
            packets: numbers.engines().map(|(_, n)| n.counters.express_packets).sum(),
            ports: with.into_iter().map(|port| port.name.clone()).collect(),
            without: without
                .into_iter()
                .filter_map(|port| Some((port.name.clone(), port.no_express.clone()?)))
                .collect(),
        };
        let occupancy_percent = if capacity == 0 { 0.0 } else { in_use as f64 * 100.0 / capacity as f64 };
        let mut degraded = self.degraded(&ports, &walls, &routes);
        if degraded.is_empty() && !self.is_witness() {
            degraded.extend(self.late_workers());
        }
        degraded.extend(no_room(numbers));
        degraded.extend(log_queue::trouble());
        degraded.extend(self.troubles.now());
        degraded.extend(self.services.trouble());
        let absent =
            self.core.membership.cluster().map(|cluster| cluster.absent_addresses()).unwrap_or_default();
        degraded.extend(absent.iter().map(|address| {
            format!(
                "other members connect to this member at {address}, but that address is not assigned to \
                 this machine; if the address has changed, update `cluster.listen` and restart the daemon"
            )
        }));
        match &cluster {
            Some(cluster) => degraded.extend(report::degraded(cluster)),
            None => degraded.extend(self.no_cluster()),
        }
        let sync = self.replication.status(&self.core, numbers);
        match &sync {
            Some(sync) => degraded.extend(sync.degraded()),
            None => degraded.extend(self.replication.quick_status(&self.core.node_names())),
        }
        degraded.extend(groups::report::degraded(&self.core, &self.redundancy));
        degraded.extend(self.lacks_in_words());
        degraded.extend(self.gateway.degraded());
        let policy = self.core.policy.current();
        let of_ports = ports
            .ports
            .iter()
            .filter_map(|port| Some(format!("port {}: {}", port.name, port.note.as_ref()?)));
        let of_zones = policy.iter().filter_map(|p| p.zones_without_port(&self.core.config.ports));
        // Only a standalone node needs this note, because a member's cluster status includes the
        // commit-confirm state.
        let trial = self.trial.note().filter(|_| cluster.is_none());
        let of_services = policy.iter().filter_map(|p| p.open_zones(&self.core.config.ports));
        let of_forwards =
            policy.iter().flat_map(|p| in_the_way("policy", &p.file)).map(|found| found.message);
        let of_walls = walls.no_router.iter().map(|setting| {
            format!(
                "IPv6 hosts may stop using this node as their default router, because its neighbour \
                 advertisements lack the Router flag; run `sysctl -w {setting}=1` to set the flag"
            )
        });
        let notes = of_ports
            .chain(routes.notes.iter().cloned())
            .chain(of_zones)
            .chain(of_services)
            .chain(self.services.other_firewalls())
            .chain(trial)
            .chain(of_forwards)
            .chain(of_walls);
        let group_list: api::GroupList =
            groups::report::list(&self.core, &self.redundancy, self.replication.view().as_deref());
        let failover = cluster
            .as_ref()
            .filter(|it| it.members.len() > 1 && !self.is_witness())
            .map(|cluster| impact::failover(&impact::of_each(cluster, &group_list, &self.node_facts())));
        let group_summaries: Vec<api::GroupSummary> = match self.is_witness() {
            true => self.replication.witnessed_groups(&self.core.node_names()),
            false => impact::group_summaries(&group_list),
        };
        let accepted = self.redundancy.compared();
        let accepted = accepted.accepted.iter().map(|lack| format!("{lack} (accepted)"));
        let notes =
            notes.chain(groups::report::single_way(&self.core, &self.redundancy)).chain(accepted).collect();
        api::Status {
            version: api::Version::current().version,
            node: self.name(),
            node_id: self.id(),
            role: self.core.config.role.name().into(),
            pid: std::process::id(),
            uptime_s: self.core.started.elapsed().as_secs_f64(),
            policy_revision: policy.as_ref().map(|p| p.policy.revision()),
            policy_sha256: policy.as_ref().map(|p| view::hex(&p.sha256)),
            cluster,
            sync,
            failover,
            groups: group_summaries,
            ports_up: ports.ports.iter().filter(|p| p.carries_traffic()).count() as u32,
            ports_configured: ports.ports.len() as u32,
            workers_alive: self.alive_workers(),
            workers_started: self.core.workers.count(),
            table: api::TableUseShow { capacity, in_use, occupancy_percent },
            ageing: self.ageing.show(),
            fragments,
            express,
            degraded,
            notes,
            walls,
            routes,
        }
    }

    /// Runs the liveness probe, which passes if all workers respond.
    pub(crate) fn livez(&self) -> api::HealthProbe {
        let problems = self.dead_workers();
        api::HealthProbe { ok: problems.is_empty(), problems }
    }

    /// Returns a problem message if this node, which is not in a cluster, cannot work without one: it is a
    /// witness, or has no policy.
    fn no_cluster(&self) -> Option<String> {
        if self.is_witness() {
            Some("this witness is not in a cluster; run `tidegate cluster join TOKEN`".to_owned())
        } else if self.core.policy.current().is_none() {
            Some(
                "no policy is loaded, so all traffic is denied; join a cluster (`tidegate cluster join \
                 TOKEN`), create one (`tidegate cluster init`), or set `policy` in the configuration to a \
                 policy file"
                    .to_owned(),
            )
        } else {
            None
        }
    }

    /// Runs the readiness probe. A node needs an active policy (for a member, the committed one), ports that
    /// are up, live workers and current routes. A member must also be in sync and have finished comparing
    /// itself with its peers, and its readiness issues count if another node is in better condition. A
    /// witness fails only on a problem with its membership.
    pub(crate) fn readyz(&self) -> api::HealthProbe {
        let mut problems = self.dead_workers();
        match self.core.membership.cluster() {
            Some(cluster) => {
                let status = report::status_with(&cluster, &self.core.membership.view(), Vec::new());
                problems.extend(status.standing_note.clone());
                problems.extend(report::not_enforced(&status));
                problems.extend(self.replication.quick_status(&self.core.node_names()));
            }
            // A witness that is waiting to join counts as ready. `status` reports the missing cluster.
            None if self.is_witness() => {}
            None => problems.extend(self.no_cluster()),
        }
        if self.is_witness() {
            return api::HealthProbe { ok: problems.is_empty(), problems };
        }
        let ports = self.port_list(&DataplaneNumbers::default());
        problems.extend(port_problems(&ports, |port| !port.carries_traffic()));
        if problems.is_empty() {
            problems.extend(self.late_workers());
        }
        let mirror = self.core.mirror.status();
        if !mirror.in_sync {
            problems.push("the kernel's current routes have not been read yet".to_owned());
        }
        if readiness::is_outdone(self) {
            problems.extend(self.lacks_in_words());
        }
        if problems.is_empty() && readiness::is_early(self) {
            problems.push(
                "the node is still comparing its interfaces and routes with those of its peers; wait for \
                 the comparison to finish"
                    .to_owned(),
            );
        }
        api::HealthProbe { ok: problems.is_empty(), problems }
    }

    /// Reports the workers that cannot send on every port yet. A port opens slightly before the workers start
    /// using it.
    fn late_workers(&self) -> Vec<String> {
        let ports = (0..self.core.config.ports.len()).map(|i| PortId(i as u8));
        let late = self.core.delivery.workers_without(ports);
        late.iter()
            .map(|w| format!("worker thread {w} is not ready yet: it cannot send packets on some interfaces"))
            .collect()
    }

    /// Returns the nodes' sync state and readiness issues, as known locally.
    pub(crate) fn node_facts(&self) -> NodeFacts {
        let compared = self.redundancy.compared();
        let others = compared.others.iter().map(|(id, told)| (u64::from(*id), told.lacks.clone()));
        NodeFacts {
            in_sync: impact::in_sync(self.replication.view().as_deref()),
            lacks: others.chain([(u64::from(self.id()), readiness::lacks(self))]).collect(),
        }
    }

    /// Describes this node's readiness issues. Omits those about a port that is down, is not forwarding or
    /// has received nothing yet, and a failed Raft store.
    fn lacks_in_words(&self) -> Vec<String> {
        let mut lacks = readiness::lacks(self);
        lacks.retain(|it| {
            !matches!(
                it,
                Lack::NoCarrier { .. }
                    | Lack::NotForwarding { .. }
                    | Lack::NothingHeard { .. }
                    | Lack::NoStore
            )
        });
        let words = |lack: &Lack| match lack.name() {
            Some(name) => format!("{lack} (if this is intended, run `tidegate node accept {name}`)"),
            None => lack.to_string(),
        };
        lacks.iter().map(words).collect()
    }

    fn alive_workers(&self) -> u16 {
        self.alive.iter().filter(|a| a.load(Ordering::Relaxed)).count() as u16
    }

    fn dead_workers(&self) -> Vec<String> {
        let dead = self.alive.iter().enumerate().filter(|(_, a)| !a.load(Ordering::Relaxed));
        dead.map(|(w, _)| format!("worker {w} is not responding")).collect()
    }

    fn route_status(&self) -> api::RouteStatus {
        let update = self.core.mirror.updates().borrow().clone();
        let status = self.core.mirror.status();
        api::RouteStatus {
            generation: update.snapshot.generation(),
            routes: update.derived.routes.count() as u64,
            neighbours: update.derived.neighbours.len() as u64,
            resyncs: status.resyncs,
            notes: update.derived.routes.notes.clone(),
            error: status.error,
        }
    }

    fn degraded(&self, ports: &api::PortList, walls: &api::Walls, routes: &api::RouteStatus) -> Vec<String> {
        let mut why = self.dead_workers();
        why.extend(port_problems(ports, |port| port.state != PortState::Up || port.problem.is_some()));
        if let Some(in_force) = self.core.policy.current() {
            let zones = in_force.policy.zones();
            let lost = self.core.config.ports.iter().filter(|p| !zones.iter().any(|z| *z.name == *p.zone));
            why.extend(lost.map(|p| {
                format!(
                    "port {} is configured in zone \"{}\", but the policy has no zone of that name; traffic \
                     received on this port is dropped",
                    p.name, p.zone
                )
            }));
        }
        if self.is_witness() {
            return why;
        }
        if !walls.kernel_forwarding_off {
            why.push(
                "KERNEL FORWARDING IS ON and cannot be switched off: transit traffic may bypass the policy"
                    .to_owned(),
            );
        }
        why.extend(
            walls.wrong_settings.iter().map(|s| format!("fail-closed protection is not guaranteed: {s}")),
        );
        if !walls.xdp_program_attached {
            why.push(
                "the XDP program is missing on one of Tidegate's interfaces: transit traffic on that \
                 interface may reach the kernel without being checked against the policy"
                    .to_owned(),
            );
        }
        why.extend(routes.error.iter().map(|e| {
            format!(
                "cannot track changes to the kernel's routing table ({e}); Tidegate forwards with the \
                 last known routes and keeps retrying"
            )
        }));
        why
    }
}

/// Returns a message if a full session table is causing new sessions to be refused.
fn no_room(numbers: &Numbers) -> Option<String> {
    let any = |is: fn(&Summary) -> bool| numbers.engines().any(|(_, engine)| is(&engine.summary));
    let whose = match (any(|summary| summary.is_full), any(|summary| summary.is_crowded)) {
        (true, _) => "the session table",
        (false, true) => "the session table of another node",
        (false, false) => return None,
    };
    Some(format!(
        "{whose} is full, so this node refuses new sessions unless they match a rule with \
         `critical = true`; see `table.capacity`"
    ))
}

fn port_problems(ports: &api::PortList, of: fn(&api::PortShow) -> bool) -> impl Iterator<Item = String> + '_ {
    ports.ports.iter().filter(move |p| of(p)).map(|p| {
        let Some(problem) = &p.problem else { return format!("port {} is still being initialised", p.name) };
        match &p.state {
            PortState::Up => format!("port {}: {problem}", p.name),
            // `absent` also covers an interface that exists but that the dataplane has not opened.
            PortState::Absent if p.interface.is_some() => {
                format!("Tidegate cannot attach to port {}: {problem}", p.name)
            }
            state => format!("port {} is {state}: {problem}", p.name),
        }
    })
}
