//! Protects the UDP flows that a published server starts from its published port.
//!
//! If the remote host also addresses the server through another public address, that flow's NAT tuple is the
//! reverse of the server's own flow, and would capture its packets. The two sessions may belong to different
//! workers, so the server's flow occupies its tuple in the reply index. The inbound flow then gets another port.

use super::NatState;
use crate::addr::{Tuple, proto};
use crate::engine::sessions::Sessions;
use crate::session::record::cold_flag;
use crate::table::SlotId;

impl NatState {
    /// Call this for each new session or replica, once it has its NAT tuple.
    #[inline]
    pub(in crate::engine) fn protect_original_tuple(&self, sessions: &mut Sessions, slot: SlotId) {
        let Some(nat) = self.nat_rules() else { return };
        let original: Tuple = sessions.original_tuple(slot);
        if original.protocol == proto::UDP
            && nat.targets_published_server(&original.reversed())
            && self.nat_tuple(sessions, slot) != Some(original)
        {
            self.reply_index
                .occupy_if_space(sessions.hash(&sessions.hot(slot).key()), self.session_location(slot));
            sessions.cold_mut(slot).flags |= cold_flag::OCCUPIES_ORIGINAL_TUPLE;
        }
    }

    /// Call this before removing a session.
    #[inline]
    pub(in crate::engine) fn release_original_tuple(&self, sessions: &Sessions, slot: SlotId) {
        if sessions.cold_lines(slot).flags & cold_flag::OCCUPIES_ORIGINAL_TUPLE == 0 {
            return;
        }
        let hash: u64 = sessions.hash(&sessions.hot(slot).key());
        if let Some(position) = self.reply_index.unbind_from_session(hash, self.session_location(slot)) {
            self.reply_index.free_entry(position);
        }
    }
}
