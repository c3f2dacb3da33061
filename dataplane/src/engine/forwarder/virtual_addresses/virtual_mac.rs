//! What the active node does for a group's virtual MAC addresses
//! (`docs/internals/virtual-addresses.md#virtual-mac-addresses`).

use super::{VirtualAddressState, is_up};
use crate::addr::Mac;
use crate::engine::state::borrowers::OnLink;
use crate::engine::{Frame, PacketOutbox};
use crate::group::GroupId;
use crate::packet::build;
use crate::route::PortId;
use crate::time::Now;

/// A switch that has forgotten the address would flood all traffic for it.
const SWITCH_UPDATE_INTERVAL_MS: u64 = 1_000;

/// The progress of telling the switches where a group's addresses are. The default is due at once.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct SwitchUpdates {
    due_at: Now,
    sent_count: usize,
}

impl VirtualAddressState {
    pub(super) fn usable_virtual_mac(&self, group: GroupId, port: PortId) -> Option<Mac> {
        self.configured.usable_virtual_macs(group).find(|it| it.port == port).map(|it| it.mac)
    }

    /// Returns the MAC address that this node gives the hosts on `port` for the group's addresses.
    pub(super) fn gateway_mac(&self, link: &OnLink<'_>, group: GroupId, port: PortId) -> Option<Mac> {
        link.routes.port(port).map(|info| self.usable_virtual_mac(group, port).unwrap_or(info.mac))
    }

    /// Readdresses a frame for an active group's virtual MAC address to `own_mac`, and returns true if it did. The BPF
    /// programs normally do this, but a takeover does not wait for their map.
    #[inline]
    pub(in crate::engine) fn accept_virtual_mac<F: Frame>(
        &self,
        frame: &mut F,
        own_mac: Mac,
        now: Now,
    ) -> bool {
        let is_accepted: bool = self.configured.virtual_macs.iter().any(|it| {
            it.port == frame.port()
                && frame.data().starts_with(&it.mac.0)
                && self.is_active_for_group(it.group, now)
        });
        if is_accepted {
            frame.data_mut()[..6].copy_from_slice(&own_mac.0);
        }
        is_accepted
    }

    /// Sends the due frames from the group's addresses, while the outbox has more than `reserved_slots` free.
    pub(super) fn update_switches(
        &self,
        link: &OnLink<'_>,
        outbox: &mut PacketOutbox,
        group: GroupId,
        updates: &mut SwitchUpdates,
        reserved_slots: usize,
        now: Now,
    ) {
        if now < updates.due_at {
            return;
        }
        for entry in self.configured.usable_virtual_macs(group).skip(updates.sent_count) {
            if outbox.free_packet_slots() <= reserved_slots {
                return;
            }
            if is_up(link, entry.port) {
                outbox.push(entry.port, |out| build::switch_update(out, entry.mac));
            }
            updates.sent_count += 1;
        }
        *updates = SwitchUpdates { due_at: Now(now.0 + SWITCH_UPDATE_INTERVAL_MS), sent_count: 0 };
    }
}
