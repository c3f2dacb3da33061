//! Tests the mirror with tables that need many dump messages, and that change while they are dumped.

use super::incremental::contents;
use super::route_lookup::set_up_router;
use super::*;
use std::io::Write;
use std::process::Stdio;
use std::sync::Arc;
use tidegate_test_support::SeededRng;

const STABLE_ROUTES: u32 = 4_000;
const CHANGING_ROUTES: u64 = 1_000;

fn stable_prefixes() -> impl Iterator<Item = IpNet> {
    // The prefixes are nested, because the order of a dump depends on their lengths.
    (0..STABLE_ROUTES).flat_map(|n| {
        let (network, extra_bits) = (n / 2, n % 2);
        [
            format!("fd70:{network:x}::/{}", 32 + extra_bits),
            format!("172.{}.{}.0/{}", network >> 8, network & 255, 24 + extra_bits),
        ]
        .map(|it| net(&it))
    })
}

/// Adds and deletes routes that precede the stable ones, while the returned value exists.
#[allow(clippy::disallowed_methods, reason = "the changes are paced in real time")]
fn start_churn(lab: &MirrorLab) -> (Arc<()>, std::thread::JoinHandle<()>) {
    let mut ip = Command::new("ip")
        .args(["-n", &lab.mirror_netns, "-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let running = Arc::new(());
    let is_running = Arc::downgrade(&running);
    let thread = std::thread::spawn(move || {
        let (mut input, mut rng, mut exists) =
            (ip.stdin.take().unwrap(), SeededRng::new(7), [false; CHANGING_ROUTES as usize]);
        while is_running.strong_count() > 0 {
            let n = rng.below(CHANGING_ROUTES) as usize;
            exists[n] = !exists[n];
            let verb = if exists[n] { "add" } else { "del" };
            let lines = format!(
                "route {verb} fd60:{n:x}::/32 dev a0\nroute {verb} 171.0.{}.{} dev a0\n",
                n >> 8,
                n & 255
            );
            input.write_all(lines.as_bytes()).unwrap();
            std::thread::sleep(Duration::from_micros(300));
        }
        drop(input);
        assert!(ip.wait().unwrap().success());
    });
    (running, thread)
}

async fn poll_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Fails if a blackhole route is missing at any moment after the start, if a silently removed route stays, or if
/// the dumps never end.
#[root_test]
fn mirror_equals_kernel_under_constant_change() {
    let (lab, ports) = (&MirrorLab::new(), || (0..3).map(port_binding).collect());
    set_up_router(lab);
    let stable: &Vec<IpNet> = &stable_prefixes().collect();
    lab.ip_batch(stable.iter().map(|it| format!("route add blackhole {it}")));
    let (running, churn) = start_churn(lab);
    lab.run_mirror_with_ports(ports(), |mirror| async move {
        std::fs::write("/proc/sys/net/ipv6/route/skip_notify_on_dev_down", "1").unwrap();
        poll_until(|| mirror.status().in_sync).await;
        let silent: Vec<IpNet> = (0..2_000).map(|n| net(&format!("fd70:{n:x}:1::/48"))).collect();
        let settle = async |silent_count: usize| {
            poll_until(|| {
                let table = mirror.subscribe_updates().borrow().forwarding_state.routes.main_table.clone();
                assert_eq!(stable.iter().find(|it| table.get(it) != Some(&Route::Blackhole)), None);
                silent.iter().filter(|it| table.contains_key(it)).count() == silent_count
                    && mirror.status().behind_since.is_none()
            })
            .await
        };
        settle(0).await;
        for overflows in [false, true, false] {
            if overflows {
                lab.ip_batch(
                    (0..60_000).map(|n| format!("route replace 170.0.0.0/8 via 10.9.0.{}", 2 + n % 2)),
                );
            }
            lab.ip_batch(silent.iter().map(|it| format!("route add {it} dev a1")));
            settle(silent.len()).await;
            lab.ip_batch(["link set a1 down", "link set a1 up"]);
            settle(0).await;
        }
        assert!(mirror.status().full_resync_count > 0, "the socket did not overflow");
        drop(running);
        churn.join().unwrap();
        let (fresh_mirror, fresh) = KernelMirror::new(ports());
        tokio::spawn(fresh_mirror.run());
        poll_until(|| contents(&mirror) == contents(&fresh)).await;
    });
}

/// Fails if the notifications from before an overflow are applied after the dump.
#[root_test]
fn neighbours_are_current_after_overflow() {
    let lab = &MirrorLab::new();
    let assign = |host: u32, mac: u8| {
        format!("neigh replace 10.8.{}.{} dev a0 lladdr 02:00:00:00:00:{mac:02x}", host >> 8, host & 255)
    };
    lab.run_mirror(|mirror| async move {
        poll_until(|| mirror.status().in_sync).await;
        for (round, last_mac) in [(1, 50), (2, 51), (3, 52)] {
            lab.ip_batch((1..=last_mac).flat_map(|mac| (0..500).map(move |host| assign(host, mac))));
            let has_last_mac = |state: &ForwardingState, host: u32| {
                let address = Addr::from_v4([10, 8, (host >> 8) as u8, host as u8]);
                state.neighbour_macs.get(&(PortId(0), address)).is_some_and(|mac| mac.0[5] == last_mac)
            };
            poll_until(|| mirror.status().full_resync_count >= round).await;
            // The second marker cannot come from the dump, so it follows all notifications.
            for marker in [500, 501] {
                lab.ip_batch([assign(marker, last_mac)]);
                wait_until(&mirror, "the marker", |state| has_last_mac(state, marker)).await;
            }
            wait_until(&mirror, "the last addresses", |state| (0..500).all(|host| has_last_mac(state, host)))
                .await;
        }
    });
}
