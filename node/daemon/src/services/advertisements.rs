//! Decides, at the first start after an upgrade, which ports keep accepting router advertisements.

use super::ZoneServicesStatus;
use super::memory::Advertisements;
use crate::core::NodeCore;
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_util::lock;
use tokio::time::Instant;

/// The time that a link gets to configure itself after it has come up.
const AUTOCONFIGURATION_TIME: Duration = Duration::from_secs(30);
/// Until the machine has run for this long, a link that is up may have come up only just now.
const BOOT_TIME: Duration = Duration::from_secs(120);

/// The time at which each undecided port is examined, by its index. A port without carrier has none.
#[derive(Default)]
pub(super) struct AdvertisementSurvey(Option<BTreeMap<usize, Instant>>);

impl AdvertisementSurvey {
    pub(super) async fn decide_due_ports(&mut self, core: &NodeCore, status: &ZoneServicesStatus) {
        let kernel = core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
        if kernel.ports.is_empty() {
            return;
        }
        let is_settled = self.0.is_none() && time_since_system_boot() > BOOT_TIME;
        let (now, deadlines) = (Instant::now(), self.0.get_or_insert_default());
        let mut due = Vec::new();
        for (i, (port, state)) in core.config.ports.iter().zip(&kernel.ports).enumerate() {
            let is_undecided =
                lock(&status.memory).record_mut(port).advertisements == Advertisements::Undecided;
            let Some(link) = state.link.as_ref().filter(|link| is_undecided && link.oper_up) else {
                deadlines.remove(&i);
                continue;
            };
            if *deadlines.entry(i).or_insert(if is_settled { now } else { now + AUTOCONFIGURATION_TIME })
                <= now
            {
                due.push((port, link.ifindex));
            }
        }
        if due.is_empty() {
            return;
        }
        match tidegate_netlink::read_autoconfigured_interfaces().await {
            Ok(found) => {
                for (port, ifindex) in due {
                    lock(&status.memory).record_mut(port).advertisements = if found.contains(&ifindex) {
                        Advertisements::Inherited
                    } else {
                        Advertisements::Dropped
                    };
                }
            }
            Err(error) => tracing::warn!("cannot find out which ports use router advertisements: {error}"),
        }
    }
}
