//! Evaluates a policy's NAT rules for new flows and live sessions.

use crate::addr::{Tuple, proto};
use crate::engine::Book;
use crate::full_cone::PortAt;
use crate::names::ZoneId;
use crate::session::copy::Parent;
use crate::session::record::mark;
use crate::table::SlotId;
use tidegate_rules::{Action, Judgement, Nat, NatAddress, Policy, RealDestination};

impl Book {
    /// Applies the destination NAT of `nat`, or a full-cone mapping, to a flow from zone `from`. Returns
    /// `None` if the destination is not translated.
    pub(super) fn destination_by(&self, nat: &Nat, from: ZoneId, tuple: &Tuple) -> Option<RealDestination> {
        let is_own = nat.shares_interfaces() && self.routes.is_local(tuple.dst);
        nat.destination(from, tuple, is_own).or_else(|| self.cone_host(nat, tuple))
    }

    /// Returns the inside host if the flow's destination is a full-cone mapping.
    fn cone_host(&self, nat: &Nat, tuple: &Tuple) -> Option<RealDestination> {
        let outside = PortAt::destination(tuple).filter(|outside| nat.is_full_cone(outside.address))?;
        let host = self.translation.replies.cones.host(&outside)?;
        let tuple = Tuple { dst: host.address, dst_port: host.port, ..*tuple };
        Some(RealDestination { tuple, is_shared: true })
    }

    /// Returns the real destination of a passive FTP data connection whose control session is subject to
    /// destination NAT. Returns `None` for active FTP.
    pub(in crate::engine) fn real_child(
        &self,
        nat: &Nat,
        parent: &Parent,
        from: ZoneId,
        child: &Tuple,
    ) -> Option<RealDestination> {
        let control = Some(parent.tuple(child)).filter(|_| !parent.reversed)?;
        let server = self.destination_by(nat, from, &control)?.tuple.dst;
        Some(RealDestination { tuple: Tuple { dst: server, ..*child }, is_shared: false })
    }

    /// Changes a permit decision to reject if the session's NAT mapping is no longer valid under the active
    /// policy. The session then ends, and both endpoints of a TCP connection are notified.
    pub(in crate::engine) fn unless_address_is_lost(&self, slot: SlotId, judgement: Judgement) -> Judgement {
        let is_lost =
            || self.is_void(slot) || self.is_translated_otherwise(slot, self.nat().map(|nat| &**nat));
        match judgement.action {
            Action::Permit if is_lost() => Judgement { action: Action::Reject, ..judgement },
            _ => judgement,
        }
    }

    /// Returns true if the session's NAT mapping would be invalid under the `candidate` policy.
    pub(in crate::engine) fn would_lose_address(&self, slot: SlotId, candidate: &Policy) -> bool {
        self.is_translated_otherwise(slot, candidate.nat().map(|nat| &**nat))
    }

    /// Returns true if `nat` would send the session to a different server, or no longer uses its public
    /// address. A TCP connection survives any other change. A connectionless unicast flow, which its next
    /// packet recreates, also counts as changed if it would get a different source address.
    fn is_translated_otherwise(&self, slot: SlotId, nat: Option<&Nat>) -> bool {
        let (hot, first, outside) =
            (self.sessions.hot(slot), self.sessions.first_tuple(slot), self.outside_ends(slot));
        let begins_anew = hot.protocol != proto::TCP && !first.dst.is_multicast();
        if outside.is_none() && (nat.is_none() || !begins_anew || !first.src.is_v4()) {
            return false;
        }
        let ([from, to], leaving) = (hot.zone, outside.unwrap_or(first));
        let dnat = nat.and_then(|nat| match self.parent_of(slot) {
            Some(parent) => self.real_child(nat, &parent, from, &first),
            None => self.destination_by(nat, from, &first),
        });
        let real = dnat.map_or(first, |real| real.tuple);
        if (real.dst, real.dst_port) != (leaving.dst, leaving.dst_port) {
            return true;
        }
        let Some(nat) = nat else { return leaving.src != first.src };
        let is_own = nat.shares_interfaces() && self.routes.is_local(leaving.src);
        if leaving.src != first.src && !is_own && !nat.gives_out(leaving.src) {
            return true;
        }
        if !begins_anew {
            return false;
        }
        if let Some(own) = nat.own_address(to, first.src) {
            return leaving.src != own;
        }
        match nat.source(from, to, &real) {
            // The client may be source-translated without a rule if the server is reachable by two addresses,
            // or from its own network (hairpin NAT).
            NatAddress::Keep => leaving.src != first.src && dnat.is_none() && !nat.is_server(&real),
            NatAddress::Interface => !is_own,
            NatAddress::Pool(pool) => nat.pool(pool).is_none_or(|pool| !pool.holds(leaving.src)),
            NatAddress::Group => {
                leaving.src == first.src || nat.is_of_pool(leaving.src) || nat.is_own_address(leaving.src)
            }
        }
    }

    /// Returns true if this node translated the session before it joined the cluster, so that the NAT port
    /// may now belong to another node. Such a session is not replicated.
    pub(in crate::engine) fn is_void(&self, slot: SlotId) -> bool {
        let cold = self.sessions.cold(slot);
        cold.marks & mark::TRANSLATED != 0
            && cold.id_boot == self.config.boot
            && (cold.created_ms as i64) < self.translation.void_before.0 as i64
    }
}
