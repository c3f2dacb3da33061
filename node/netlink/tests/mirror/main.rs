//! Tests the mirror against a real kernel, in dedicated network namespaces. Requires root.

#[macro_use]
extern crate tidegate_test_macros;

mod kernel_says;

use ipnet::IpNet;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tidegate_config::{PartialChecksumsConfig, PortConfig, Select};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortId, Resolution, Route, RouteKey};
use tidegate_netlink::{Derived, KernelMirror, MirrorHandle, PortBinding, Resolver};

static NUMBER: AtomicU32 = AtomicU32::new(0);

/// Two namespaces joined by a veth pair: `a0` is in the mirror's namespace, and `b0` in the neighbour's.
struct MirrorLab {
    ours: String,
    theirs: String,
}

impl MirrorLab {
    fn new() -> MirrorLab {
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = |side| format!("tg-mirror-{}-{number}{side}", std::process::id());
        let lab = MirrorLab { ours: name("a"), theirs: name("b") };
        ip(&["netns", "add", &lab.ours]);
        ip(&["netns", "add", &lab.theirs]);
        lab.link();
        lab
    }

    fn link(&self) {
        ip(&[
            "link",
            "add",
            "a0",
            "netns",
            &self.ours,
            "type",
            "veth",
            "peer",
            "name",
            "b0",
            "netns",
            &self.theirs,
        ]);
        self.on(&["link", "set", "a0", "up"]);
        ip(&["-n", &self.theirs, "link", "set", "b0", "up"]);
        ip(&["-n", &self.theirs, "address", "add", "10.9.0.2/24", "dev", "b0"]);
        self.on(&["address", "add", "10.9.0.1/24", "dev", "a0"]);
    }

    /// Runs `ip` in the mirror's namespace.
    fn on(&self, arguments: &[&str]) {
        let mut all = vec!["-n", self.ours.as_str()];
        all.extend(arguments);
        ip(&all);
    }

    /// Runs a mirror in the `ours` namespace, concurrently with `test`.
    fn run<F: Future<Output = ()>>(&self, test: impl FnOnce(MirrorHandle) -> F + Send) {
        self.run_with(vec![binding(0)], test);
    }

    fn run_with<F: Future<Output = ()>>(
        &self,
        ports: Vec<PortBinding>,
        test: impl FnOnce(MirrorHandle) -> F + Send,
    ) {
        let namespace = File::open(format!("/run/netns/{}", self.ours)).unwrap();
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
        for name in [&self.ours, &self.theirs] {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

fn ip(arguments: &[&str]) {
    let output = Command::new("ip").args(arguments).output().unwrap();
    assert!(output.status.success(), "ip {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the binding of `PortId(number)` to the interface `a0`, `a1` and so on.
fn binding(number: u8) -> PortBinding {
    let config = PortConfig {
        name: format!("port{number}"),
        zone: "inside".into(),
        select: Select::Interface(format!("a{number}")),
        partial_checksums: PartialChecksumsConfig::Auto,
    };
    PortBinding { id: PortId(number), config, zone: Some(ZoneId(0)) }
}

/// Waits until the mirror's latest state satisfies `wanted`, and returns its generation.
async fn until(mirror: &MirrorHandle, what: &str, wanted: impl Fn(&Derived) -> bool) -> u32 {
    let mut updates = mirror.updates();
    let found = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            {
                let update = updates.borrow_and_update();
                if wanted(&update.derived) {
                    return update.snapshot.generation();
                }
            }
            updates.changed().await.unwrap();
        }
    });
    found.await.unwrap_or_else(|_| panic!("never: {what}; {:?}", mirror.updates().borrow().derived))
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn addr(text: &str) -> Addr {
    text.parse::<std::net::IpAddr>().unwrap().into()
}

#[root_test]
fn routes_are_followed_with_metrics_ways_and_refusals() {
    // Fails if a route attribute is parsed incorrectly or a change is missed.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        mirror.set_open(PortId(0), None);
        until(&mirror, "the connected route", |d| d.routes.main.contains_key(&net("10.9.0.0/24"))).await;
        lab.on(&["route", "add", "default", "via", "10.9.0.3", "metric", "50"]);
        lab.on(&["route", "add", "default", "via", "10.9.0.4", "metric", "10", "mtu", "1400"]);
        let gateway = |d: &Derived, prefix: &str| match d.routes.main.get(&net(prefix)) {
            Some(Route::Via(hops)) => hops.iter().map(|h| (h.gateway, h.weight, h.mtu, h.port)).collect(),
            _ => Vec::new(),
        };
        let best = vec![(Some(addr("10.9.0.4")), 1, Some(1400), Some(PortId(0)))];
        until(&mirror, "the lower metric", |d| gateway(d, "0.0.0.0/0") == best).await;
        lab.on(&["route", "del", "default", "metric", "10"]);
        let next = vec![(Some(addr("10.9.0.3")), 1, None, Some(PortId(0)))];
        until(&mirror, "the next best", |d| gateway(d, "0.0.0.0/0") == next).await;
        lab.on(&[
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
        let ways = |d: &Derived| gateway(d, "10.7.0.0/16").iter().map(|h| h.1).collect::<Vec<_>>();
        until(&mirror, "both ways", |d| ways(d) == [3, 1]).await;
        lab.on(&["-6", "address", "add", "2001:db8:9::1/64", "dev", "a0", "nodad"]);
        lab.on(&[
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
        until(&mirror, "both IPv6 ways", |d| gateway(d, "2001:db8:7::/48").len() == 2).await;
        lab.on(&["-6", "route", "del", "2001:db8:7::/48", "via", "2001:db8:9::5"]);
        until(&mirror, "one IPv6 way", |d| gateway(d, "2001:db8:7::/48").len() == 1).await;
        for (kind, route) in [
            ("blackhole", Route::Blackhole),
            ("unreachable", Route::Unreachable),
            ("prohibit", Route::Prohibit),
        ] {
            lab.on(&["route", "replace", kind, "10.6.0.0/16"]);
            until(&mirror, kind, |d| d.routes.main.get(&net("10.6.0.0/16")) == Some(&route)).await;
        }
        lab.on(&["route", "add", "10.5.0.0/16", "via", "10.9.0.3", "table", "100"]);
        lab.on(&["route", "add", "10.4.0.0/16", "via", "10.9.0.3"]);
        until(&mirror, "the last route", |d| d.routes.main.contains_key(&net("10.4.0.0/16"))).await;
        assert!(mirror.updates().borrow().derived.routes.others.is_empty(), "no rule asks for table 100");
        lab.on(&["rule", "add", "from", "10.5.0.0/16", "table", "100"]);
        until(&mirror, "the other table", |d| d.routes.others.len() == 1).await;
    });
}

#[root_test]
fn only_what_forwarding_depends_on_makes_a_new_generation() {
    // Fails if the snapshot is replaced when nothing, or only a neighbour's state, has changed.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        let at = |d: &Derived| d.neighbours.get(&(PortId(0), addr("10.9.0.7"))).copied();
        lab.on(&["neigh", "add", "10.9.0.7", "lladdr", "02:00:00:00:00:07", "dev", "a0", "nud", "permanent"]);
        let before = until(&mirror, "a static neighbour", |d| at(d) == Some(Mac([2, 0, 0, 0, 0, 7]))).await;
        // Poll, because changes that do not affect forwarding send no notification.
        let stale = async |count: usize| {
            while mirror.updates().borrow().stale.len() != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            mirror.updates().borrow().snapshot.generation()
        };
        let replace = |state: &str| {
            let mac = "02:00:00:00:00:07";
            lab.on(&["neigh", "replace", "10.9.0.7", "lladdr", mac, "dev", "a0", "nud", state]);
        };
        // Unrelated events, such as an address becoming usable, can also bump the generation. One undisturbed
        // attempt is enough.
        let mut quiet = before;
        let mut undisturbed = false;
        for _ in 0..5 {
            replace("reachable");
            quiet = stale(0).await;
            replace("stale");
            undisturbed |= stale(1).await == quiet;
        }
        assert!(undisturbed, "each change of the state made a generation");
        lab.on(&["neigh", "replace", "10.9.0.7", "lladdr", "02:00:00:00:00:08", "dev", "a0", "nud", "stale"]);
        let after = until(&mirror, "the new MAC", |d| at(d) == Some(Mac([2, 0, 0, 0, 0, 8]))).await;
        assert!(after > quiet);
        lab.on(&["neigh", "del", "10.9.0.7", "dev", "a0"]);
        until(&mirror, "no neighbour", |d| at(d).is_none()).await;
    });
}

#[root_test]
fn an_interface_that_is_made_again_is_found_under_its_new_index() {
    // Fails if the old interface index is kept, or an IPv4 route that the kernel removed without a
    // notification.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        let index = |d: &Derived| d.ports.first().and_then(|p| p.link.as_ref()).map(|l| l.index);
        until(&mirror, "the interface", |d| index(d).is_some()).await;
        let first = index(&mirror.updates().borrow().derived).unwrap();
        mirror.set_open(PortId(0), Some(first));
        until(&mirror, "an open port is up", |d| d.infos.first().is_some_and(|i| i.up)).await;
        lab.on(&["link", "set", "a0", "down"]);
        until(&mirror, "down", |d| {
            d.infos.first().is_some_and(|i| !i.up) && !d.routes.main.contains_key(&net("10.9.0.0/24"))
        })
        .await;
        lab.on(&["link", "del", "a0"]);
        until(&mirror, "gone", |d| index(d).is_none() && !d.local.contains(&addr("10.9.0.1"))).await;
        let problem = mirror.updates().borrow().derived.ports[0].problem.clone();
        assert_eq!(problem.as_deref(), Some("interface a0 does not exist"));
        lab.link();
        until(&mirror, "back", |d| index(d).is_some_and(|i| i != first)).await;
        let derived = mirror.updates().borrow().derived.clone();
        assert!(!derived.infos[0].up, "the new interface is not open yet");
        assert!(derived.ports[0].partial_checksums, "a veth hands over partial checksums");
    });
}

#[root_test]
fn a_missing_neighbour_is_resolved_by_the_kernel() {
    // Fails if the request omits `NTF_USE` or the interface, so that the kernel does not start resolution.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        until(&mirror, "the interface", |d| d.ports.first().is_some_and(|p| p.link.is_some())).await;
        let (resolver, task) = Resolver::new(mirror.updates());
        tokio::spawn(task);
        for _ in 0..100 {
            resolver.missing(PortId(0), addr("10.9.0.2"));
        }
        until(&mirror, "resolved", |d| d.neighbours.contains_key(&(PortId(0), addr("10.9.0.2")))).await;
        assert_eq!(resolver.stats().requested.load(Ordering::Relaxed), 1, "asked once, not for each packet");
        assert_eq!(resolver.stats().left_out.load(Ordering::Relaxed), 99);
    });
}

#[root_test]
fn only_neighbours_in_use_are_confirmed() {
    // Fails if idle neighbours are refreshed, which keeps the kernel from expiring them, or if neighbours in
    // use are not refreshed.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        let link = |d: &Derived| d.ports.first().and_then(|p| p.link.as_ref()).map(|l| l.index);
        until(&mirror, "the interface", |d| link(d).is_some()).await;
        let index = link(&mirror.updates().borrow().derived);
        mirror.set_open(PortId(0), index);
        let [idle, used] = ["10.9.0.7", "10.9.0.8"].map(|host| {
            lab.on(&["neigh", "add", host, "lladdr", "02:00:00:00:00:07", "dev", "a0", "nud", "stale"]);
            (PortId(0), addr(host))
        });
        let (resolver, task) = Resolver::new(mirror.updates());
        tokio::spawn(task);
        let mut was_stale = false;
        loop {
            let update = mirror.updates().borrow().clone();
            let is_stale = update.stale.contains(&used);
            if was_stale && !is_stale {
                assert!(update.stale.contains(&idle), "{:?}", update.stale);
                break;
            }
            was_stale = is_stale && update.stale.contains(&idle);
            use_neighbour(&mirror, "10.9.0.8");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(resolver.stats().confirmed.load(Ordering::Relaxed) > 0);
    });
}

/// Marks the neighbour as used, as forwarding a packet to it would.
fn use_neighbour(mirror: &MirrorHandle, address: &str) {
    let update = mirror.updates().borrow().clone();
    let key = RouteKey { src: addr("10.9.0.99"), dst: addr(address), input: None };
    if let Resolution::Way { egress: Some(way), .. } = update.snapshot.resolve(&key, 0) {
        update.snapshot.note_use(way);
    }
}

#[root_test]
fn a_host_with_a_new_mac_is_found_before_the_old_one_has_failed() {
    // Fails if a stale neighbour in use is not probed, or is probed only at its old MAC address. It would be
    // unreachable for a while.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        tidegate_netlink::quicken(std::path::Path::new("/proc/sys/net"), "a0");
        let link = |d: &Derived| d.ports.first().and_then(|p| p.link.as_ref()).map(|l| l.index);
        until(&mirror, "the interface", |d| link(d).is_some()).await;
        mirror.set_open(PortId(0), link(&mirror.updates().borrow().derived));
        lab.on(&["neigh", "add", "10.9.0.2", "lladdr", "02:00:00:00:00:77", "dev", "a0", "nud", "stale"]);
        let at = |d: &Derived| d.neighbours.get(&(PortId(0), addr("10.9.0.2"))).copied();
        let old = Some(Mac([2, 0, 0, 0, 0, 0x77]));
        until(&mirror, "the old MAC", |d| at(d) == old).await;
        let (resolver, task) = Resolver::new(mirror.updates());
        tokio::spawn(task);
        while at(&mirror.updates().borrow().derived) == old {
            use_neighbour(&mirror, "10.9.0.2");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(at(&mirror.updates().borrow().derived).is_some(), "it was given up first");
        assert!(resolver.stats().confirmed.load(Ordering::Relaxed) > 0);
    });
}

#[root_test]
fn what_another_node_knows_counts_unless_the_kernel_knows_better() {
    // Fails if a stale MAC address is kept, or if a reachable or permanent entry is overwritten.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        until(&mirror, "the interface", |d| d.ports.first().is_some_and(|p| p.link.is_some())).await;
        for (host, state) in [("10.9.0.5", "permanent"), ("10.9.0.6", "reachable"), ("10.9.0.7", "stale")] {
            lab.on(&["neigh", "add", host, "lladdr", "02:00:00:00:00:01", "dev", "a0", "nud", state]);
        }
        let at = |d: &Derived, host: &str| d.neighbours.get(&(PortId(0), addr(host))).map(|mac| mac.0[5]);
        until(&mirror, "all three", |d| d.neighbours.len() == 3).await;
        let (resolver, task) = Resolver::new(mirror.updates());
        tokio::spawn(task);
        for host in ["10.9.0.5", "10.9.0.6", "10.9.0.7", "10.9.0.8"] {
            resolver.enter(PortId(0), addr(host), Mac([2, 0, 0, 0, 0, 2]));
        }
        // The entries are installed in order, so it is enough to wait for the last one.
        until(&mirror, "the last one", |d| at(d, "10.9.0.8") == Some(2)).await;
        let derived = mirror.updates().borrow().derived.clone();
        let macs = ["10.9.0.5", "10.9.0.6", "10.9.0.7"].map(|host| at(&derived, host));
        assert_eq!(macs, [Some(1), Some(1), Some(2)]);
    });
}

#[root_test]
fn a_neighbour_that_was_entered_for_good_stays_so() {
    // Fails if the resolver does not check the existing entry first. `NTF_USE` makes the kernel clear
    // `NUD_PERMANENT`, and no host answers for this address.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        until(&mirror, "the interface", |d| d.ports.first().is_some_and(|p| p.link.is_some())).await;
        let lasting = "10.9.0.77";
        lab.on(&[
            "neigh",
            "replace",
            lasting,
            "lladdr",
            "02:00:00:00:00:77",
            "dev",
            "a0",
            "nud",
            "permanent",
        ]);
        let (resolver, task) = Resolver::new(mirror.updates());
        tokio::spawn(task);
        // Simulate packets that arrive before the mirror has seen the entry. The requests are processed in
        // order.
        for address in [lasting, "10.9.0.2"] {
            resolver.missing(PortId(0), addr(address));
        }
        until(&mirror, "resolved", |d| d.neighbours.contains_key(&(PortId(0), addr("10.9.0.2")))).await;
        let shown = Command::new("ip").args(["-n", &lab.ours, "neigh", "show", lasting]).output().unwrap();
        let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
        assert!(shown.contains("PERMANENT"), "{shown}");
    });
}

#[root_test]
fn lost_events_end_in_a_full_read() {
    // Fails if a netlink overrun is ignored. The routes whose events were lost would be missing for a minute.
    let lab = &MirrorLab::new();
    lab.run(|mirror| async move {
        until(&mirror, "the connected route", |d| d.routes.main.contains_key(&net("10.9.0.0/24"))).await;
        let batch = std::env::temp_dir().join(format!("{}.batch", lab.ours));
        let lines: String = (0..60_000u32)
            .map(|n| format!("route add 172.{}.{}.{}/32 dev a0\n", 16 + (n >> 16), n >> 8 & 255, n & 255))
            .collect();
        std::fs::write(&batch, lines).unwrap();
        // This blocks the thread that also runs the mirror, so the mirror's socket buffer overflows.
        lab.on(&["-batch", batch.to_str().unwrap()]);
        std::fs::remove_file(batch).unwrap();
        until(&mirror, "all routes", |d| d.routes.count() >= 60_000).await;
        assert!(mirror.status().resyncs >= 1, "the buffer did not overflow: the test proves nothing");
    });
}
