//! Periodically checks that the workers respond and keep up, and that both fail-closed protections are in place:
//! kernel forwarding is off, and the XDP program is attached to every open port.

use super::saturation::{LoadSample, SATURATED_INTERVALS_MIN, read_cpu_idle_us, saturation_note};
use crate::node::Node;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidegate_api::GuardStatus;
use tidegate_dataplane::route::PortId;
use tidegate_util::lock;

/// Interval and timeout of the workers' liveness check.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between samples of the workers' load.
const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of the fail-closed protections.
const FAIL_CLOSED_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Delay before a missing XDP program is checked again and reported. It leaves time to close the port of a
/// deleted interface, or to reattach a program that another process detached.
const XDP_DETACH_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// Keeps `node.workers_alive` up to date, and logs changes.
pub(crate) async fn monitor_workers(node: Arc<Node>) {
    let mut tick = tokio::time::interval(LIVENESS_CHECK_INTERVAL);
    loop {
        tick.tick().await;
        let checks = (0..node.core.workers.worker_count()).map(|worker| {
            let node = node.clone();
            async move {
                let is_alive = node
                    .core
                    .workers
                    .run_with_timeout(LIVENESS_CHECK_INTERVAL, worker, |_, _| ())
                    .await
                    .is_ok();
                let was_alive = node.workers_alive[usize::from(worker)].swap(is_alive, Ordering::Relaxed);
                match (was_alive, is_alive) {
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
        futures::future::join_all(checks).await;
    }
}

/// Keeps `node.worker_saturation_note` up to date.
pub(crate) async fn monitor_worker_load(node: Arc<Node>) {
    let usable_cpus: u32 = tidegate_config::usable_cpu_count();
    let mut samples: Vec<LoadSample> = Vec::new();
    loop {
        tokio::time::sleep(LOAD_SAMPLE_INTERVAL).await;
        if samples.len() > SATURATED_INTERVALS_MIN {
            samples.remove(0);
        }
        match read_cpu_idle_us() {
            Some(cpu_idle_us) => samples.push(LoadSample {
                uptime_us: node.core.clock.elapsed().as_micros() as u64,
                busy_us_by_worker: node
                    .core
                    .workers
                    .published_metrics()
                    .iter()
                    .map(|it| it.stats.busy_us)
                    .collect(),
                cpu_idle_us,
            }),
            None => samples.clear(),
        }
        *lock(&node.worker_saturation_note) = saturation_note(&samples, usable_cpus);
    }
}

/// Keeps the fail-closed status in `node.fail_closed_guard_status` up to date, and keeps kernel forwarding off.
pub(crate) async fn monitor_fail_closed_guards(node: Arc<Node>) {
    let mut tick = tokio::time::interval(FAIL_CLOSED_CHECK_INTERVAL);
    let mut logged_settings = Vec::new();
    loop {
        tick.tick().await;
        let before = lock(&node.fail_closed_guard_status).clone();
        let current = check_guards_with_grace_period(&node, before.settings_repaired).await;
        if current.wrong_settings != logged_settings {
            for setting in &current.wrong_settings {
                tracing::error!("FAIL-CLOSED PROTECTION IS NOT GUARANTEED: {setting}");
            }
            logged_settings.clone_from(&current.wrong_settings);
        }
        if before.xdp_program_attached && !current.xdp_program_attached {
            tracing::error!(
                "FAIL-CLOSED PROTECTION IS NOT GUARANTEED: the XDP program is no longer attached to one of \
                 the forwarding interfaces, so packets on that interface go straight to the kernel. \
                 Tidegate keeps trying to reattach the program; check `tidegate port list`"
            );
        }
        *lock(&node.fail_closed_guard_status) = current;
    }
}

async fn check_guards_with_grace_period(node: &Arc<Node>, repaired_before: u64) -> GuardStatus {
    let mut guards = check_guards_once(node, repaired_before).await;
    if !guards.xdp_program_attached {
        // A just-deleted interface is not a gap in protection: its port is about to be closed.
        tokio::time::sleep(XDP_DETACH_GRACE_PERIOD).await;
        guards = check_guards_once(node, guards.settings_repaired).await;
    }
    guards
}

async fn check_guards_once(node: &Arc<Node>, repaired_before: u64) -> GuardStatus {
    let update = node.core.kernel_mirror.subscribe_updates().borrow().clone();
    let interfaces: Vec<String> = update
        .forwarding_state
        .ports
        .iter()
        .filter_map(|p| p.link.as_ref().map(|l| l.name.clone()))
        .collect();
    let accepting_ra: Vec<String> = std::iter::zip(&node.core.config.ports, &update.forwarding_state.ports)
        .filter(|(port, _)| port.accept_ra == Some(true))
        .filter_map(|(_, state)| Some(state.link.as_ref()?.name.clone()))
        .collect();
    let has_ipv6 = update.forwarding_state.port_infos.iter().any(|port| port.icmp_source_v6.is_some());
    let open_ports: Vec<PortId> =
        node.port_runtimes.iter().filter(|e| e.value().open_ifindex.is_some()).map(|e| *e.key()).collect();
    let ports = node.core.port_control.clone();
    let check_task = tokio::task::spawn_blocking(move || {
        let mut guards = enforce_kernel_forwarding_off(&interfaces, &accepting_ra, repaired_before);
        guards.xdp_program_attached = open_ports.into_iter().all(|id| ports.is_xdp_program_attached(id));
        guards.unset_router_settings.retain(|_| has_ipv6);
        guards
    });
    check_task.await.unwrap_or_default()
}

/// Checks the sysctls that keep kernel forwarding off, repairs those that it can, and returns the result.
/// Does not check the XDP program, and always reports it as attached.
pub(crate) fn enforce_kernel_forwarding_off(
    interfaces: &[String],
    accepting_ra: &[String],
    repaired_before: u64,
) -> GuardStatus {
    let report = tidegate_xdp::sysctl::enforce_sysctls(interfaces.iter().map(String::as_str), accepting_ra);
    if !report.corrected_settings.is_empty() {
        let settings: Vec<String> = report.corrected_settings.iter().map(ToString::to_string).collect();
        tracing::warn!(count = settings.len(), "{}", settings.join("; "));
    }
    GuardStatus {
        kernel_forwarding_off: !report.unfixable_settings.iter().any(|u| u.name.contains("forward")),
        wrong_settings: report.unfixable_settings.iter().map(ToString::to_string).collect(),
        settings_repaired: repaired_before + report.corrected_settings.len() as u64,
        unset_router_settings: report
            .ipv6_router_flag_failures
            .into_iter()
            .map(|setting| setting.name)
            .collect(),
        xdp_program_attached: true,
    }
}
