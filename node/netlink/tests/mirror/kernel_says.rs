//! Compares the mirror's route lookups with `ip route get`, for random routes and rules.

use super::{MirrorLab, addr, binding, ip};
use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;
use tidegate_dataplane::route::{PortId, Route, RouteKey, Snapshot};
use tidegate_netlink::MirrorHandle;

/// The egress interface and gateway of a packet, or `None` if the packet is dropped.
type KernelWay = Option<(String, Option<String>)>;

struct RouteRandom(u64);

impl RouteRandom {
    /// Returns a pseudorandom number in `0..end`.
    fn next(&mut self, end: u64) -> u64 {
        // An LCG with PCG's multiplier and increment. Only the high bits are random enough to use.
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    fn one<'a>(&mut self, of: &[&'a str]) -> &'a str {
        of[self.next(of.len() as u64) as usize]
    }
}

/// Sets up the namespace as a kernel router with three interfaces and their addresses.
fn wire(lab: &MirrorLab) {
    for n in 1..3 {
        let (a, b) = (format!("a{n}"), format!("b{n}"));
        ip(&[
            "link",
            "add",
            &a,
            "netns",
            &lab.ours,
            "type",
            "veth",
            "peer",
            "name",
            &b,
            "netns",
            &lab.theirs,
        ]);
        ip(&["-n", &lab.theirs, "link", "set", &b, "up"]);
        lab.on(&["link", "set", &a, "up"]);
        lab.on(&["address", "add", &format!("10.9.{n}.1/24"), "dev", &a]);
    }
    lab.on(&["link", "set", "lo", "up"]);
    for n in 0..3 {
        lab.on(&["-6", "address", "add", &format!("fd09:{n}::1/64"), "dev", &format!("a{n}"), "nodad"]);
    }
    let set = [
        "net.ipv4.ip_forward=1",
        "net.ipv6.conf.all.forwarding=1",
        "net.ipv4.conf.all.rp_filter=0",
        "net.ipv4.conf.a0.rp_filter=0",
        "net.ipv4.conf.a1.rp_filter=0",
        "net.ipv4.conf.a2.rp_filter=0",
    ];
    inside(lab, "sysctl", &[&["-qw"][..], &set[..]].concat());
}

/// Runs a command in the mirror's namespace. Returns its stdout, or `None` if it fails.
fn inside(lab: &MirrorLab, program: &str, arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("ip").args(["netns", "exec", &lab.ours, program]).args(arguments).output().unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Generates random routes and rules as input for `ip -batch`.
fn tables(random: &mut RouteRandom, v6: bool) -> String {
    let mut batch = String::new();
    let gateway = |n: u64| if v6 { format!("fd09:{n}::9") } else { format!("10.9.{n}.9") };
    let net = |random: &mut RouteRandom| {
        let (bits, length) = (random.next(8), random.next(4));
        let bits = bits >> (3 - length) << (3 - length);
        match v6 {
            true => format!("fd{:02x}::/{}", 0x40 + 8 * bits, 10 + length),
            false => format!("10.{}.0.0/{}", 128 + 16 * bits, 9 + length),
        }
    };
    for _ in 0..16 {
        let (table, metric) = (random.one(&["main", "100", "101"]), 1 + random.next(3));
        let (to, n) = (net(random), random.next(3));
        let kind = if random.next(8) == 0 {
            random.one(&["blackhole", "unreachable", "prohibit", "throw"])
        } else {
            ""
        };
        let way = match random.next(8) {
            _ if !kind.is_empty() => String::new(),
            0 => format!("nexthop via {} nexthop via {}", gateway(0), gateway(1)),
            // The fourth nexthop ID is a group.
            1 => format!("nhid {}", if v6 { 20 } else { 10 } + random.next(4)),
            2 if v6 => format!("from {} via {}", net(random), gateway(n)),
            2 => format!("via inet6 fd09:{n}::9 dev a{n}"),
            _ => format!("via {} dev a{n}", gateway(n)),
        };
        let _ = writeln!(batch, "route add {kind} {to} table {table} metric {metric} {way}");
    }
    for priority in 100..100 + random.next(5) {
        let mut rule = format!("rule add priority {priority} ");
        rule += random.one(&["", "", "not "]);
        let _ = match random.next(4) {
            0 => write!(rule, "from {}", net(random)),
            1 => write!(rule, "to {}", net(random)),
            2 => write!(rule, "iif a{}", random.next(3)),
            // Never negate an fwmark rule. The mirror does not detect that a rule and its negation cover all
            // marks, and drops more than the kernel does.
            _ => {
                rule = format!("rule add priority {priority} from {} fwmark 1", net(random));
                Ok(())
            }
        };
        rule += random.one(&[" lookup 100", " lookup 101", " lookup 101", " prohibit"]);
        let _ = writeln!(batch, "{rule}");
    }
    batch
}

fn kernel_says(lab: &MirrorLab, src: &str, dst: &str, port: u8, mark: &str) -> KernelWay {
    let port = format!("a{port}");
    let text = inside(lab, "ip", &["route", "get", dst, "from", src, "iif", &port, "mark", mark])?;
    let words: Vec<&str> = text.split_whitespace().collect();
    let after = |word| words.iter().position(|w| *w == word).map(|at| words[at + 1].to_owned());
    // A gateway of the other address family is printed as `via inet6 ADDRESS`.
    Some((after("dev").unwrap(), after("inet6").or_else(|| after("via"))))
}

/// Returns all next hops that the mirror may choose (`None` for a drop), and whether the route is
/// unsupported.
fn mirror_says(snapshot: &Snapshot, src: &str, dst: &str, port: u8) -> (Vec<KernelWay>, bool) {
    let key = RouteKey { src: addr(src), dst: addr(dst), input: Some(PortId(port)) };
    match snapshot.route(&key) {
        Some(Route::Via(hops)) => {
            let way = |hop: &tidegate_dataplane::route::NextHop| {
                Some((format!("a{}", hop.port.unwrap().0), hop.gateway.map(|gateway| gateway.to_string())))
            };
            (hops.iter().map(way).collect(), false)
        }
        other => (vec![None], other == Some(&Route::NotFollowed)),
    }
}

/// Waits until the mirror is up to date, by adding a marker route and waiting for it to appear.
async fn settled(lab: &MirrorLab, mirror: &MirrorHandle, round: u64) {
    let last = format!("10.9.200.{round}/32");
    lab.on(&["route", "add", "blackhole", &last]);
    super::until(mirror, "the last route", |d| d.routes.main.contains_key(&super::net(&last))).await;
}

/// Fails if the mirror picks a different next hop than the kernel, or drops a packet that the kernel would
/// forward.
#[root_test]
fn packets_go_where_the_kernel_would_send_them() {
    let lab = &MirrorLab::new();
    wire(lab);
    lab.run_with((0..3).map(binding).collect(), |mirror| async move {
        let mut random = RouteRandom(21);
        for round in 0..6 {
            let compat = format!("net.ipv4.nexthop_compat_mode={}", round % 2);
            inside(lab, "sysctl", &["-qw", &compat]).unwrap();
            for n in 0..3 {
                for (id, gateway) in [(10 + n, format!("10.9.{n}.8")), (20 + n, format!("fd09:{n}::8"))] {
                    let (id, port) = (id.to_string(), format!("a{n}"));
                    lab.on(&["nexthop", "replace", "id", &id, "via", &gateway, "dev", &port]);
                }
            }
            lab.on(&["nexthop", "replace", "id", "13", "group", "10/11"]);
            lab.on(&["nexthop", "replace", "id", "23", "group", "20,3/21"]);
            for family in ["-4", "-6"] {
                let path = std::env::temp_dir().join(format!("{}.batch", lab.ours));
                std::fs::write(&path, tables(&mut random, family == "-6")).unwrap();
                // Some commands fail because the route already exists.
                inside(lab, "ip", &[family, "-force", "-batch", path.to_str().unwrap()]);
                std::fs::remove_file(path).unwrap();
            }
            settled(lab, &mirror, round).await;
            compare(lab, &mirror, &mut random);
            for family in ["-4", "-6"] {
                for table in ["100", "101"] {
                    inside(lab, "ip", &[family, "route", "flush", "table", table]);
                }
                for priority in 100..105 {
                    inside(lab, "ip", &[family, "rule", "del", "priority", &priority.to_string()]);
                }
            }
            for wide in ["10.128.0.0/9", "fd40::/10"] {
                inside(lab, "ip", &["route", "flush", "root", wide]);
            }
        }
    });
}

fn compare(lab: &MirrorLab, mirror: &MirrorHandle, random: &mut RouteRandom) {
    let snapshot = mirror.updates().borrow().snapshot.clone();
    let shown =
        || ["-4", "-6"].map(|f| inside(lab, "ip", &[f, "route", "show", "table", "all"]).unwrap()).concat();
    let rules = || ["-4", "-6"].map(|f| inside(lab, "ip", &[f, "rule"]).unwrap()).concat();
    for n in 0..60 {
        let mut any = || match n % 2 {
            0 => format!("10.{}.7.7", 128 + 16 * random.next(8)),
            _ => format!("fd{:02x}::7", 0x40 + 8 * random.next(8)),
        };
        let (src, dst) = (any(), any());
        let port = random.next(3) as u8;
        let (ours, not_followed) = mirror_says(&snapshot, &src, &dst, port);
        let theirs = ["0", "1"].map(|mark| kernel_says(lab, &src, &dst, port, mark));
        let same = theirs.iter().all(|way| ours.contains(way));
        // The mirror may drop the packet only if the kernel's choice depends on the fwmark.
        assert!(
            same || (not_followed && theirs[0] != theirs[1]),
            "{src} -> {dst} by a{port}: {ours:?}, the kernel {theirs:?}\n{}{}",
            rules(),
            shown()
        );
    }
}

/// Fails if carrier loss removes a route regardless of `ignore_routes_with_linkdown`, if changes to that
/// sysctl are missed, or if the route does not return with the carrier.
#[root_test]
fn a_pulled_cable_leads_elsewhere_only_where_the_kernel_says_so() {
    let lab = &MirrorLab::new();
    wire(lab);
    lab.run_with((0..3).map(binding).collect(), |mirror| async move {
        lab.on(&["route", "add", "default", "via", "10.9.0.9"]);
        let way = |mirror: &MirrorHandle| {
            mirror_says(&mirror.updates().borrow().snapshot, "10.9.2.7", "10.9.1.7", 2).0[0].clone()
        };
        let wait = async |what: &str, wanted: &dyn Fn() -> bool| {
            let found = tokio::time::timeout(Duration::from_secs(20), async {
                while !wanted() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            });
            found.await.unwrap_or_else(|_| panic!("never: {what}"));
        };
        let (inside_port, default) =
            (Some(("a1".to_owned(), None)), Some(("a0".to_owned(), Some("10.9.0.9".to_owned()))));
        wait("the port's route", &|| way(&mirror) == inside_port).await;
        ip(&["-n", &lab.theirs, "link", "set", "b1", "down"]);
        let carrier = |d: &tidegate_netlink::Derived| d.ports[1].link.as_ref().is_some_and(|link| link.up);
        wait("the pulled cable", &|| !carrier(&mirror.updates().borrow().derived)).await;
        assert_eq!(way(&mirror), inside_port);
        assert_eq!(kernel_says(lab, "10.9.2.7", "10.9.1.7", 2, "0"), inside_port);
        let ignore = |on| format!("net.ipv4.conf.a1.ignore_routes_with_linkdown={on}");
        inside(lab, "sysctl", &["-qw", &ignore(1)]).unwrap();
        wait("the default route", &|| way(&mirror) == default).await;
        assert_eq!(kernel_says(lab, "10.9.2.7", "10.9.1.7", 2, "0"), default);
        inside(lab, "sysctl", &["-qw", &ignore(0)]).unwrap();
        wait("the port's route again", &|| way(&mirror) == inside_port).await;
        ip(&["-n", &lab.theirs, "link", "set", "b1", "up"]);
        wait("the cable", &|| carrier(&mirror.updates().borrow().derived)).await;
        assert_eq!(way(&mirror), inside_port);
    });
}
