//! Periodically checks that the workers respond and that both fail-closed protections are in place: kernel
//! forwarding is off, and the XDP program is attached to every open port.

use crate::node::Node;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidegate_api::Walls;
use tidegate_api::lock;
use tidegate_dataplane::route::PortId;

/// Interval and timeout of the workers' liveness check.
const LIFE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of the fail-closed protections.
const WALL_INTERVAL: Duration = Duration::from_secs(3);

/// Delay before a missing XDP program is checked again and reported. It leaves time to close the port of a
/// deleted interface, or to reattach a program that another process detached.
const FLAP_GRACE: Duration = Duration::from_millis(1500);

/// Keeps `node.alive` up to date, and logs changes.
pub(crate) async fn workers(node: Arc<Node>) {
    let mut tick = tokio::time::interval(LIFE_INTERVAL);
    loop {
        tick.tick().await;
        let looks = (0..node.core.workers.count()).map(|worker| {
            let node = node.clone();
            async move {
                let lives = node.core.workers.call_within(LIFE_INTERVAL, worker, |_, _| ()).await.is_ok();
                let lived = node.alive[usize::from(worker)].swap(lives, Ordering::Relaxed);
                match (lived, lives) {
                    (true, false) => {
                        tracing::error!(
                            worker,
                            "a worker is not responding; its share of the traffic is not being processed"
                        )
                    }
                    (false, true) => tracing::info!(worker, "the worker is responding again"),
                    _ => {}
                }
            }
        });
        futures::future::join_all(looks).await;
    }
}

/// Keeps the fail-closed status in `node.walls` up to date, and keeps kernel forwarding off.
pub(crate) async fn walls(node: Arc<Node>) {
    let mut tick = tokio::time::interval(WALL_INTERVAL);
    let mut said = Vec::new();
    loop {
        tick.tick().await;
        let before = lock(&node.walls).clone();
        let looked = look(&node, before.settings_repaired).await;
        if looked.wrong_settings != said {
            for setting in &looked.wrong_settings {
                tracing::error!("FAIL-CLOSED PROTECTION IS NOT GUARANTEED: {setting}");
            }
            said.clone_from(&looked.wrong_settings);
        }
        if before.xdp_program_attached && !looked.xdp_program_attached {
            tracing::error!(
                "FAIL-CLOSED PROTECTION IS NOT GUARANTEED: the XDP program is no longer attached to one of \
                 the forwarding interfaces, so packets on that interface go straight to the kernel. \
                 Tidegate keeps trying to reattach the program; check `tidegate port list`"
            );
        }
        *lock(&node.walls) = looked;
    }
}

async fn look(node: &Arc<Node>, repaired_before: u64) -> Walls {
    let mut walls = look_once(node, repaired_before).await;
    if !walls.xdp_program_attached {
        // A just-deleted interface is not a gap in protection: its port is about to be closed.
        tokio::time::sleep(FLAP_GRACE).await;
        walls = look_once(node, walls.settings_repaired).await;
    }
    walls
}

async fn look_once(node: &Arc<Node>, repaired_before: u64) -> Walls {
    let update = node.core.mirror.updates().borrow().clone();
    let interfaces: Vec<String> =
        update.derived.ports.iter().filter_map(|p| p.link.as_ref().map(|l| l.name.clone())).collect();
    let has_ipv6 = update.derived.infos.iter().any(|port| port.ipv6.is_some());
    let open: Vec<PortId> =
        node.port_table.iter().filter(|e| e.value().open.is_some()).map(|e| *e.key()).collect();
    let ports = node.core.ports.clone();
    let looked = tokio::task::spawn_blocking(move || {
        let mut walls = first_wall(&interfaces, repaired_before);
        walls.xdp_program_attached = open.into_iter().all(|id| ports.is_sound(id));
        walls.no_router.retain(|_| has_ipv6);
        walls
    });
    looked.await.unwrap_or_default()
}

/// Checks the sysctls that keep kernel forwarding off, repairs those that it can, and returns the result.
/// Does not check the XDP program, and always reports it as attached.
pub(crate) fn first_wall(interfaces: &[String], repaired_before: u64) -> Walls {
    let report = tidegate_xdp::sysctl::enforce(interfaces.iter().map(String::as_str));
    if !report.fixed.is_empty() {
        let settings: Vec<String> = report.fixed.iter().map(ToString::to_string).collect();
        tracing::warn!(count = settings.len(), "{}", settings.join("; "));
    }
    Walls {
        kernel_forwarding_off: !report.unfixable.iter().any(|u| u.name.contains("forward")),
        wrong_settings: report.unfixable.iter().map(ToString::to_string).collect(),
        settings_repaired: repaired_before + report.fixed.len() as u64,
        no_router: report.no_router.into_iter().map(|setting| setting.name).collect(),
        xdp_program_attached: true,
    }
}
