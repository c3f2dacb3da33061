//! Reports the kernel's IPsec policies, and the traffic that is dropped because of them.
//!
//! A policy alone is only a note, because it may protect nothing but the node's own traffic.

use crate::core::NodeCore;
use crate::core::problems::ProblemRegistry;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::format_count;
use tidegate_dataplane::drops::DropReason;
use tidegate_health::condition::Condition;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after the last drop for which the node stays degraded.
const DEGRADED_DURATION: Duration = Duration::from_secs(30);

fn protecting_policy_count(core: &NodeCore) -> usize {
    core.kernel_mirror.subscribe_updates().borrow().forwarding_state.ipsec_policies.protecting_count()
}

pub(super) fn policy_note(core: &NodeCore) -> Option<String> {
    let count: usize = protecting_policy_count(core);
    (count > 0 && !core.config.ports.is_empty()).then(|| {
        format!(
            "the kernel requires IPsec for {} (`ip xfrm policy`, `ip xfrm policy getdefault`); Tidegate drops \
             matching transit traffic as `ipsec_required`",
            format_count(count as u64, "traffic selector")
        )
    })
}

/// Reports a problem while IPsec policies cause drops. Never returns.
pub(crate) async fn monitor_drops(core: Arc<NodeCore>, problems: Arc<ProblemRegistry>) {
    let (mut known_drops, mut last_drop_at): (u64, Option<Instant>) = (0, None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let workers = core.workers.published_metrics();
        let drops: u64 =
            workers.iter().map(|it| it.pipeline_stats.counters.drops.get(DropReason::IpsecRequired)).sum();
        if std::mem::replace(&mut known_drops, drops) < drops {
            last_drop_at = Some(Instant::now());
        }
        last_drop_at =
            last_drop_at.filter(|at| at.elapsed() < DEGRADED_DURATION && protecting_policy_count(&core) > 0);
        match last_drop_at {
            Some(_) => problems.report(
                Condition::IpsecDrops,
                "transit traffic is being dropped, because a kernel IPsec policy covers it and Tidegate does not \
                 apply IPsec; terminate the tunnel on another host, or check `ip xfrm policy getdefault`"
                    .to_owned(),
            ),
            None => problems.mark_resolved(Condition::IpsecDrops),
        }
    }
}
