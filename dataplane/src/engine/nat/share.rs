//! Fair share of NAT ports. A public address has a separate set of ports for each server and port, and the
//! hosts that use the most of a set are refused first.
//!
//! A node that shares a public address with other nodes allocates only from its own port blocks, so sessions
//! with a port in those blocks are also counted separately.

use super::NatState;
use crate::addr::{Addr, Tuple};
use crate::engine::limits::{CountChange, KeyHash, KeyKind, LimitHit, LimitKind, NewFlow};
use crate::engine::sessions::Sessions;
use crate::names::ZoneId;
use crate::nat::port_blocks::PortBlocks;
use crate::route::RouteSnapshot;
use crate::session::record::count_flag;
use crate::splitmix;
use crate::table::SlotId;

/// A host may use this many ports per free port, so a single host stops at three quarters of the ports.
const PORTS_PER_FREE_PORT: u32 = 3;

impl NatState {
    /// Returns a hit if the flow's source has used up its share of `ports` on the address `public`, or if
    /// sessions use all of them.
    pub(in crate::engine) fn port_share_hit(
        &self,
        sessions: &Sessions,
        routes: &RouteSnapshot,
        flow: &NewFlow,
        public: Addr,
        ports: PortBlocks,
    ) -> Option<LimitHit> {
        if !sessions.is_fair_share_enabled() {
            return None;
        }
        let keys: [KeyHash; 2] =
            self.port_keys(flow.from_zone, flow.tuple.src, &Tuple { src: public, ..flow.tuple });
        let [used_by_all, used_by_host]: [u32; 2] = keys
            .map(|key| if ports == PortBlocks::ALL { key } else { key.sibling() })
            .map(|key| self.limit_state.share_counts.count(key));
        let usable: PortBlocks = match self.is_local_snat_address(routes, public) {
            true => ports.usable_on_local_address(flow.tuple.protocol),
            false => ports,
        };
        let free_ports: u32 = usable.port_count().saturating_sub(used_by_all);
        if free_ports == 0 {
            return Some(LimitHit::new(LimitKind::NatPortsExhausted, flow, 0, 0));
        }
        let share: u32 = free_ports * PORTS_PER_FREE_PORT;
        (used_by_host >= share).then(|| LimitHit::new(LimitKind::NatPortShare, flow, used_by_host, share))
    }

    /// Counts the port of a session that has just received `nat_tuple`. Idempotent.
    pub(super) fn count_port(&self, sessions: &mut Sessions, slot: SlotId, nat_tuple: &Tuple) {
        let is_counted: bool = sessions.cold_lines(slot).counted_in & count_flag::NAT_PORT != 0;
        if !is_counted && nat_tuple.src != sessions.original_tuple(slot).src {
            let is_in_own_blocks: bool = self.allocatable_ports != PortBlocks::ALL
                && self.allocatable_ports.contains_port(nat_tuple.src_port);
            let own_block_flag: u8 = if is_in_own_blocks { count_flag::NAT_PORT_IN_OWN_BLOCKS } else { 0 };
            sessions.cold_mut_keep_offloaded(slot).counted_in |= count_flag::NAT_PORT | own_block_flag;
            self.change_port_counts(sessions, slot, nat_tuple, CountChange::Add);
            self.ping_table.add_session(nat_tuple);
        }
    }

    /// Stops counting the port of a session that releases `nat_tuple`. Idempotent.
    pub(super) fn uncount_port(&self, sessions: &mut Sessions, slot: SlotId, nat_tuple: &Tuple) {
        if sessions.cold_lines(slot).counted_in & count_flag::NAT_PORT != 0 {
            self.change_port_counts(sessions, slot, nat_tuple, CountChange::Remove);
            self.ping_table.remove_session(nat_tuple);
            sessions.cold_mut_keep_offloaded(slot).counted_in &=
                !(count_flag::NAT_PORT | count_flag::NAT_PORT_IN_OWN_BLOCKS);
        }
    }

    /// Changes the session's zones, and moves its port to the count of its new source zone.
    pub(in crate::engine) fn set_zones_and_recount(
        &self,
        sessions: &mut Sessions,
        slot: SlotId,
        zones: [ZoneId; 2],
    ) {
        let is_counted: bool = sessions.cold_lines(slot).counted_in & count_flag::NAT_PORT != 0;
        let counted: Option<Tuple> = self.nat_tuple(sessions, slot).filter(|_| is_counted);
        counted.iter().for_each(|nat_tuple| self.uncount_port(sessions, slot, nat_tuple));
        sessions.hot_mut(slot).ingress_zones = zones;
        counted.iter().for_each(|nat_tuple| self.count_port(sessions, slot, nat_tuple));
    }

    fn change_port_counts(&self, sessions: &Sessions, slot: SlotId, nat_tuple: &Tuple, change: CountChange) {
        let flow: Tuple = sessions.original_tuple(slot);
        let keys: [KeyHash; 2] = self.port_keys(sessions.hot(slot).ingress_zones[0], flow.src, nat_tuple);
        // The cache misses of reads overlap, whereas those of atomic updates do not.
        std::hint::black_box(keys.map(|key| self.limit_state.share_counts.count(key)));
        self.count_usual_port(&flow, nat_tuple, change);
        for key in keys {
            self.limit_state.share_counts.change(key, change);
            if sessions.cold_lines(slot).counted_in & count_flag::NAT_PORT_IN_OWN_BLOCKS != 0 {
                self.limit_state.share_counts.change(key.sibling(), change);
            }
        }
    }

    /// Returns the keys for the ports that all hosts use, and that `host` uses, from the public address to
    /// the server and port in `nat_tuple`. Those two addresses are IPv4, so a key has room for a hash of `host`.
    fn port_keys(&self, zone: ZoneId, host: Addr, nat_tuple: &Tuple) -> [KeyHash; 2] {
        let ipv4 = |address: Addr| u128::from(address.0 as u32);
        let service: u64 = u64::from(nat_tuple.protocol) << 16 | u64::from(nat_tuple.dst_port);
        let addresses: u128 = ipv4(nat_tuple.src) << 32 | ipv4(nat_tuple.dst);
        [
            self.limit_state.key(KeyKind::NatPortsToServer, service, Addr(addresses)),
            self.limit_state.key(
                KeyKind::NatPortsOfHostToServer,
                u64::from(zone.0) << 32 | service,
                Addr(u128::from(splitmix::fold_address(host)) << 64 | addresses),
            ),
        ]
    }
}
