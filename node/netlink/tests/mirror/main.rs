//! Tests the mirror against a real kernel, in dedicated network namespaces. Requires root.

#[macro_use]
extern crate tidegate_test_macros;

mod churn;
mod incremental;
mod ipsec;
mod route_forms;
mod route_lookup;
mod rules;
mod uplinks;

use ipnet::IpNet;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tidegate_config::{InterfaceSelector, PartialChecksumsConfig, PortConfig};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortId, Route, RouteKey, RouteResolution};
use tidegate_netlink::{ForwardingState, KernelMirror, MirrorHandle, NeighbourResolver, PortZoneBinding};

static NEXT_LAB_ID: AtomicU32 = AtomicU32::new(0);

/// Two namespaces joined by a veth pair: `a0` is in the mirror's namespace, and `b0` in the neighbour's.
struct MirrorLab {
    mirror_netns: String,
    neighbour_netns: String,
}

impl MirrorLab {
    fn new() -> MirrorLab {
        let number = NEXT_LAB_ID.fetch_add(1, Ordering::Relaxed);
        let name = |side| format!("tg-mirror-{}-{number}{side}", std::process::id());
        let lab = MirrorLab { mirror_netns: name("a"), neighbour_netns: name("b") };
        run_ip(&["netns", "add", &lab.mirror_netns]);
        run_ip(&["netns", "add", &lab.neighbour_netns]);
        lab.create_veth_pair();
        lab
    }

    fn create_veth_pair(&self) {
        run_ip(&[
            "link",
            "add",
            "a0",
            "netns",
            &self.mirror_netns,
            "type",
            "veth",
            "peer",
            "name",
            "b0",
            "netns",
            &self.neighbour_netns,
        ]);
        self.ip_in_mirror_netns(&["link", "set", "a0", "up"]);
        run_ip(&["-n", &self.neighbour_netns, "link", "set", "b0", "up"]);
        run_ip(&["-n", &self.neighbour_netns, "address", "add", "10.9.0.2/24", "dev", "b0"]);
        self.ip_in_mirror_netns(&["address", "add", "10.9.0.1/24", "dev", "a0"]);
    }

    /// Runs `ip` in the mirror's namespace.
    fn ip_in_mirror_netns(&self, arguments: &[&str]) {
        let mut all = vec!["-n", self.mirror_netns.as_str()];
        all.extend(arguments);
        run_ip(&all);
    }

    /// Runs `ip` commands in the mirror's namespace. This blocks a mirror that runs on the same thread.
    fn ip_batch(&self, commands: impl IntoIterator<Item = impl std::fmt::Display>) {
        let batch = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&batch, commands.into_iter().map(|it| format!("{it}\n")).collect::<String>()).unwrap();
        self.ip_in_mirror_netns(&["-batch", batch.to_str().unwrap()]);
    }

    /// Runs a mirror in the `mirror_netns` namespace, concurrently with `test`.
    fn run_mirror<F: Future<Output = ()>>(&self, test: impl FnOnce(MirrorHandle) -> F + Send) {
        self.run_mirror_with_ports(vec![port_binding(0)], test);
    }

    fn run_mirror_with_ports<F: Future<Output = ()>>(
        &self,
        ports: Vec<PortZoneBinding>,
        test: impl FnOnce(MirrorHandle) -> F + Send,
    ) {
        let namespace = File::open(format!("/run/netns/{}", self.mirror_netns)).unwrap();
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(async {
                    let (mirror, handle) = KernelMirror::new(ports);
                    let task = tokio::spawn(mirror.run());
                    tokio::time::timeout(Duration::from_secs(60), test(handle))
                        .await
                        .expect("the test hangs");
                    task.abort();
                });
            });
            thread.join().unwrap();
        });
    }
}

impl Drop for MirrorLab {
    fn drop(&mut self) {
        for name in [&self.mirror_netns, &self.neighbour_netns] {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

fn run_ip(arguments: &[&str]) {
    let output = Command::new("ip").args(arguments).output().unwrap();
    assert!(output.status.success(), "ip {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the binding of `PortId(number)` to the interface `a0`, `a1` and so on.
fn port_binding(number: u8) -> PortZoneBinding {
    let config = PortConfig {
        name: format!("port{number}"),
        zone: "inside".into(),
        selector: InterfaceSelector::Interface(format!("a{number}")),
        partial_checksums: PartialChecksumsConfig::Auto,
        hook: Default::default(),
        accept_ra: None,
    };
    PortZoneBinding { id: PortId(number), config, zone: Some(ZoneId(0)) }
}

/// Waits until the mirror's latest state satisfies `condition`, and returns its generation.
async fn wait_until(
    mirror: &MirrorHandle,
    description: &str,
    condition: impl Fn(&ForwardingState) -> bool,
) -> u32 {
    let mut updates = mirror.subscribe_updates();
    let found = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            {
                let update = updates.borrow_and_update();
                if condition(&update.forwarding_state) {
                    return update.snapshot.generation();
                }
            }
            updates.changed().await.unwrap();
        }
    });
    found.await.unwrap_or_else(|_| {
        panic!("never: {description}; {:?}", mirror.subscribe_updates().borrow().forwarding_state)
    })
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn addr(text: &str) -> Addr {
    text.parse::<std::net::IpAddr>().unwrap().into()
}

#[root_test]
fn mirror_tracks_metrics_multipath_and_reject_routes() {
    // Fails if a route attribute is parsed incorrectly or a change is missed.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        mirror.set_port_open(PortId(0), None);
        wait_until(&mirror, "the connected route", |state| {
            state.routes.main_table.contains_key(&net("10.9.0.0/24"))
        })
        .await;
        lab.ip_in_mirror_netns(&["route", "add", "default", "via", "10.9.0.3", "metric", "50"]);
        lab.ip_in_mirror_netns(&[
            "route", "add", "default", "via", "10.9.0.4", "metric", "10", "mtu", "1400",
        ]);
        let next_hops =
            |state: &ForwardingState, prefix: &str| match state.routes.main_table.get(&net(prefix)) {
                Some(Route::Via(hops)) => hops.iter().map(|h| (h.gateway, h.weight, h.mtu, h.port)).collect(),
                _ => Vec::new(),
            };
        let best = vec![(Some(addr("10.9.0.4")), 1, Some(1400), Some(PortId(0)))];
        wait_until(&mirror, "the lower metric", |state| next_hops(state, "0.0.0.0/0") == best).await;
        lab.ip_in_mirror_netns(&["route", "del", "default", "metric", "10"]);
        let next = vec![(Some(addr("10.9.0.3")), 1, None, Some(PortId(0)))];
        wait_until(&mirror, "the next best", |state| next_hops(state, "0.0.0.0/0") == next).await;
        lab.ip_in_mirror_netns(&[
            "route",
            "add",
            "10.7.0.0/16",
            "nexthop",
            "via",
            "10.9.0.5",
            "weight",
            "3",
            "nexthop",
            "via",
            "10.9.0.6",
        ]);
        let weights =
            |state: &ForwardingState| next_hops(state, "10.7.0.0/16").iter().map(|h| h.1).collect::<Vec<_>>();
        wait_until(&mirror, "both ways", |state| weights(state) == [3, 1]).await;
        lab.ip_in_mirror_netns(&["-6", "address", "add", "2001:db8:9::1/64", "dev", "a0", "nodad"]);
        lab.ip_in_mirror_netns(&[
            "-6",
            "route",
            "add",
            "2001:db8:7::/48",
            "nexthop",
            "via",
            "2001:db8:9::5",
            "nexthop",
            "via",
            "2001:db8:9::6",
        ]);
        wait_until(&mirror, "both IPv6 ways", |state| next_hops(state, "2001:db8:7::/48").len() == 2).await;
        lab.ip_in_mirror_netns(&["-6", "route", "del", "2001:db8:7::/48", "via", "2001:db8:9::5"]);
        wait_until(&mirror, "one IPv6 way", |state| next_hops(state, "2001:db8:7::/48").len() == 1).await;
        for (kind, route) in [
            ("blackhole", Route::Blackhole),
            ("unreachable", Route::Unreachable),
            ("prohibit", Route::Prohibit),
        ] {
            lab.ip_in_mirror_netns(&["route", "replace", kind, "10.6.0.0/16"]);
            wait_until(&mirror, kind, |state| {
                state.routes.main_table.get(&net("10.6.0.0/16")) == Some(&route)
            })
            .await;
        }
        lab.ip_in_mirror_netns(&["route", "add", "10.5.0.0/16", "via", "10.9.0.3", "table", "100"]);
        lab.ip_in_mirror_netns(&["route", "add", "10.4.0.0/16", "via", "10.9.0.3"]);
        wait_until(&mirror, "the last route", |state| {
            state.routes.main_table.contains_key(&net("10.4.0.0/16"))
        })
        .await;
        assert!(
            mirror.subscribe_updates().borrow().forwarding_state.routes.other_tables.is_empty(),
            "no rule asks for table 100"
        );
        lab.ip_in_mirror_netns(&["rule", "add", "from", "10.5.0.0/16", "table", "100"]);
        wait_until(&mirror, "the other table", |state| state.routes.other_tables.len() == 1).await;
    });
}

#[root_test]
fn only_forwarding_changes_bump_generation() {
    // Fails if the snapshot is replaced when nothing, or only a neighbour's state, has changed.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        let neighbour_mac =
            |state: &ForwardingState| state.neighbour_macs.get(&(PortId(0), addr("10.9.0.7"))).copied();
        lab.ip_in_mirror_netns(&[
            "neigh",
            "add",
            "10.9.0.7",
            "lladdr",
            "02:00:00:00:00:07",
            "dev",
            "a0",
            "nud",
            "permanent",
        ]);
        let before = wait_until(&mirror, "a static neighbour", |state| {
            neighbour_mac(state) == Some(Mac([2, 0, 0, 0, 0, 7]))
        })
        .await;
        // Poll, because changes that do not affect forwarding send no notification.
        let stale = async |count: usize| {
            while mirror.subscribe_updates().borrow().stale_neighbours.count() != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            mirror.subscribe_updates().borrow().snapshot.generation()
        };
        let replace = |state: &str| {
            let mac = "02:00:00:00:00:07";
            lab.ip_in_mirror_netns(&[
                "neigh", "replace", "10.9.0.7", "lladdr", mac, "dev", "a0", "nud", state,
            ]);
        };
        // Unrelated events, such as an address becoming usable, can also bump the generation. One undisturbed
        // attempt is enough.
        let mut generation_before = before;
        let mut undisturbed = false;
        for _ in 0..5 {
            replace("reachable");
            generation_before = stale(0).await;
            replace("stale");
            undisturbed |= stale(1).await == generation_before;
        }
        assert!(undisturbed, "each change of the state made a generation");
        lab.ip_in_mirror_netns(&[
            "neigh",
            "replace",
            "10.9.0.7",
            "lladdr",
            "02:00:00:00:00:08",
            "dev",
            "a0",
            "nud",
            "stale",
        ]);
        let after =
            wait_until(&mirror, "the new MAC", |state| neighbour_mac(state) == Some(Mac([2, 0, 0, 0, 0, 8])))
                .await;
        assert!(after > generation_before);
        lab.ip_in_mirror_netns(&["neigh", "del", "10.9.0.7", "dev", "a0"]);
        wait_until(&mirror, "no neighbour", |state| neighbour_mac(state).is_none()).await;
    });
}

#[root_test]
fn recreated_interface_is_found_under_new_ifindex() {
    // Fails if the old interface index is kept, or an IPv4 route that the kernel removed without a
    // notification.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        let index =
            |state: &ForwardingState| state.ports.first().and_then(|p| p.link.as_ref()).map(|l| l.ifindex);
        wait_until(&mirror, "the interface", |state| index(state).is_some()).await;
        let first = index(&mirror.subscribe_updates().borrow().forwarding_state).unwrap();
        mirror.set_port_open(PortId(0), Some(first));
        wait_until(&mirror, "an open port is up", |state| state.port_infos.first().is_some_and(|i| i.up))
            .await;
        lab.ip_in_mirror_netns(&["link", "set", "a0", "down"]);
        wait_until(&mirror, "down", |state| {
            state.port_infos.first().is_some_and(|i| !i.up)
                && !state.routes.main_table.contains_key(&net("10.9.0.0/24"))
        })
        .await;
        lab.ip_in_mirror_netns(&["link", "del", "a0"]);
        wait_until(&mirror, "gone", |state| {
            index(state).is_none() && !state.local_addresses.contains(&addr("10.9.0.1"))
        })
        .await;
        let problem = mirror.subscribe_updates().borrow().forwarding_state.ports[0].no_link_reason.clone();
        assert_eq!(problem.as_deref(), Some("interface a0 does not exist"));
        lab.create_veth_pair();
        wait_until(&mirror, "back", |state| index(state).is_some_and(|i| i != first)).await;
        let derived = mirror.subscribe_updates().borrow().forwarding_state.clone();
        assert!(!derived.port_infos[0].up, "the new interface is not open yet");
        assert!(derived.ports[0].allows_partial_checksums, "a veth hands over partial checksums");
    });
}

#[root_test]
fn kernel_resolves_missing_neighbour() {
    // Fails if the request omits `NTF_USE` or the interface, so that the kernel does not start resolution.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        wait_until(&mirror, "the interface", |state| state.ports.first().is_some_and(|p| p.link.is_some()))
            .await;
        let (resolver, task) = NeighbourResolver::new(mirror.subscribe_updates());
        tokio::spawn(task);
        for _ in 0..100 {
            resolver.request_resolution(PortId(0), addr("10.9.0.2"));
        }
        wait_until(&mirror, "resolved", |state| {
            state.neighbour_macs.contains_key(&(PortId(0), addr("10.9.0.2")))
        })
        .await;
        assert_eq!(
            resolver.stats().resolutions_requested.load(Ordering::Relaxed),
            1,
            "asked once, not for each packet"
        );
        assert_eq!(resolver.stats().dropped_requests.load(Ordering::Relaxed), 99);
    });
}

#[root_test]
fn only_neighbours_in_use_are_confirmed() {
    // Fails if idle neighbours are refreshed, which keeps the kernel from expiring them, or if neighbours in
    // use are not refreshed.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        let ifindex =
            |state: &ForwardingState| state.ports.first().and_then(|p| p.link.as_ref()).map(|l| l.ifindex);
        wait_until(&mirror, "the interface", |state| ifindex(state).is_some()).await;
        let index = ifindex(&mirror.subscribe_updates().borrow().forwarding_state);
        mirror.set_port_open(PortId(0), index);
        let [idle, used] = ["10.9.0.7", "10.9.0.8"].map(|host| {
            lab.ip_in_mirror_netns(&[
                "neigh",
                "add",
                host,
                "lladdr",
                "02:00:00:00:00:07",
                "dev",
                "a0",
                "nud",
                "stale",
            ]);
            (PortId(0), addr(host))
        });
        let (resolver, task) = NeighbourResolver::new(mirror.subscribe_updates());
        tokio::spawn(task);
        let mut was_stale = false;
        loop {
            let update = mirror.subscribe_updates().borrow().clone();
            let is_stale = update.stale_neighbours.contains_key(&used);
            if was_stale && !is_stale {
                assert!(update.stale_neighbours.contains_key(&idle), "{:?}", update.stale_neighbours);
                break;
            }
            was_stale = is_stale && update.stale_neighbours.contains_key(&idle);
            mark_neighbour_used(&mirror, "10.9.0.8");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(resolver.stats().stale_neighbour_probes_sent.load(Ordering::Relaxed) > 0);
    });
}

/// Marks the neighbour as used, as forwarding a packet to it would.
fn mark_neighbour_used(mirror: &MirrorHandle, address: &str) {
    let update = mirror.subscribe_updates().borrow().clone();
    let key = RouteKey::between(addr("10.9.0.99"), addr(address), None);
    if let RouteResolution::Routed { egress: Some(egress), .. } = update.snapshot.resolve_route(&key, 0) {
        update.snapshot.mark_neighbour_used(egress);
    }
}

#[root_test]
fn changed_mac_is_learned_before_entry_fails() {
    // Fails if a stale neighbour in use is not probed, or is probed only at its old MAC address. It would be
    // unreachable for a while.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        tidegate_netlink::shorten_neighbour_timers(std::path::Path::new("/proc/sys/net"), "a0");
        let ifindex =
            |state: &ForwardingState| state.ports.first().and_then(|p| p.link.as_ref()).map(|l| l.ifindex);
        wait_until(&mirror, "the interface", |state| ifindex(state).is_some()).await;
        mirror.set_port_open(PortId(0), ifindex(&mirror.subscribe_updates().borrow().forwarding_state));
        lab.ip_in_mirror_netns(&[
            "neigh",
            "add",
            "10.9.0.2",
            "lladdr",
            "02:00:00:00:00:77",
            "dev",
            "a0",
            "nud",
            "stale",
        ]);
        let neighbour_mac =
            |state: &ForwardingState| state.neighbour_macs.get(&(PortId(0), addr("10.9.0.2"))).copied();
        let old = Some(Mac([2, 0, 0, 0, 0, 0x77]));
        wait_until(&mirror, "the old MAC", |state| neighbour_mac(state) == old).await;
        let (resolver, task) = NeighbourResolver::new(mirror.subscribe_updates());
        tokio::spawn(task);
        while neighbour_mac(&mirror.subscribe_updates().borrow().forwarding_state) == old {
            mark_neighbour_used(&mirror, "10.9.0.2");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(
            neighbour_mac(&mirror.subscribe_updates().borrow().forwarding_state).is_some(),
            "it was given up first"
        );
        assert!(resolver.stats().stale_neighbour_probes_sent.load(Ordering::Relaxed) > 0);
    });
}

#[root_test]
fn peer_mac_fills_only_stale_or_missing_entries() {
    // Fails if a stale MAC address is kept, or if a reachable or permanent entry is overwritten.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        wait_until(&mirror, "the interface", |state| state.ports.first().is_some_and(|p| p.link.is_some()))
            .await;
        for (host, state) in [("10.9.0.5", "permanent"), ("10.9.0.6", "reachable"), ("10.9.0.7", "stale")] {
            lab.ip_in_mirror_netns(&[
                "neigh",
                "add",
                host,
                "lladdr",
                "02:00:00:00:00:01",
                "dev",
                "a0",
                "nud",
                state,
            ]);
        }
        let neighbour_mac = |state: &ForwardingState, host: &str| {
            state.neighbour_macs.get(&(PortId(0), addr(host))).map(|mac| mac.0[5])
        };
        wait_until(&mirror, "all three", |state| state.neighbour_macs.count() == 3).await;
        let (resolver, task) = NeighbourResolver::new(mirror.subscribe_updates());
        tokio::spawn(task);
        for host in ["10.9.0.5", "10.9.0.6", "10.9.0.7", "10.9.0.8"] {
            resolver.request_neighbour_entry_install(PortId(0), addr(host), Mac([2, 0, 0, 0, 0, 2]));
        }
        // The entries are installed in order, so it is enough to wait for the last one.
        wait_until(&mirror, "the last one", |state| neighbour_mac(state, "10.9.0.8") == Some(2)).await;
        let derived = mirror.subscribe_updates().borrow().forwarding_state.clone();
        let macs = ["10.9.0.5", "10.9.0.6", "10.9.0.7"].map(|host| neighbour_mac(&derived, host));
        assert_eq!(macs, [Some(1), Some(1), Some(2)]);
    });
}

#[root_test]
fn permanent_neighbour_stays_permanent() {
    // Fails if the resolver does not check the existing entry first. `NTF_USE` makes the kernel clear
    // `NUD_PERMANENT`, and no host answers for this address.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        wait_until(&mirror, "the interface", |state| state.ports.first().is_some_and(|p| p.link.is_some()))
            .await;
        let permanent_address = "10.9.0.77";
        lab.ip_in_mirror_netns(&[
            "neigh",
            "replace",
            permanent_address,
            "lladdr",
            "02:00:00:00:00:77",
            "dev",
            "a0",
            "nud",
            "permanent",
        ]);
        let (resolver, task) = NeighbourResolver::new(mirror.subscribe_updates());
        tokio::spawn(task);
        // Simulate packets that arrive before the mirror has seen the entry. The requests are processed in
        // order.
        for address in [permanent_address, "10.9.0.2"] {
            resolver.request_resolution(PortId(0), addr(address));
        }
        wait_until(&mirror, "resolved", |state| {
            state.neighbour_macs.contains_key(&(PortId(0), addr("10.9.0.2")))
        })
        .await;
        let shown = Command::new("ip")
            .args(["-n", &lab.mirror_netns, "neigh", "show", permanent_address])
            .output()
            .unwrap();
        let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
        assert!(shown.contains("PERMANENT"), "{shown}");
    });
}

#[root_test]
fn netlink_overrun_triggers_full_reread() {
    // Fails if a netlink overrun is ignored. The routes whose events were lost would stay missing.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        wait_until(&mirror, "the connected route", |state| {
            state.routes.main_table.contains_key(&net("10.9.0.0/24"))
        })
        .await;
        let batch = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let lines: String = (0..60_000u32)
            .map(|n| format!("route add 172.{}.{}.{}/32 dev a0\n", 16 + (n >> 16), n >> 8 & 255, n & 255))
            .collect();
        std::fs::write(&batch, lines).unwrap();
        // This blocks the thread that also runs the mirror, so the mirror's socket buffer overflows.
        lab.ip_in_mirror_netns(&["-batch", batch.to_str().unwrap()]);
        wait_until(&mirror, "all routes", |state| state.routes.route_count() >= 60_000).await;
        assert!(
            mirror.status().full_resync_count >= 1,
            "the buffer did not overflow: the test proves nothing"
        );
    });
}

#[root_test]
fn offload_change_is_announced() {
    // Fails if VLAN tag stripping could stay on until the next periodic check of the ports.
    let lab = &MirrorLab::new();
    lab.run_mirror(|mirror| async move {
        wait_until(&mirror, "the first dump", |state| !state.ports.is_empty()).await;
        assert!(tokio::time::timeout(Duration::ZERO, mirror.wait_for_offload_change()).await.is_err());
        run_ip(&["netns", "exec", &lab.mirror_netns, "ethtool", "-K", "a0", "rxvlan", "off"]);
        mirror.wait_for_offload_change().await;
    });
}
