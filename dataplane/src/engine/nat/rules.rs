//! Evaluates a policy's NAT rules for new flows and live sessions.

use super::NatState;
use crate::addr::{Tuple, proto};
use crate::engine::sessions::Sessions;
use crate::names::ZoneId;
use crate::nat::full_cone::TransportEndpoint;
use crate::route::RouteSnapshot;
use crate::session::record::cold_flag;
use crate::session::replica::ParentSession;
use crate::table::SlotId;
use tidegate_rules::{NatRules, SourceNatAddress, TranslatedDestination};

impl NatState {
    /// Applies the NAT64 prefixes and the destination NAT of `nat`, or a full-cone mapping, to a flow from zone
    /// `from`. Returns `None` if the destination is not translated.
    pub(in crate::engine) fn dnat_destination_with_rules(
        &self,
        routes: &RouteSnapshot,
        nat: &NatRules,
        from: ZoneId,
        tuple: &Tuple,
    ) -> Option<TranslatedDestination> {
        let translate = |tuple: &Tuple| {
            let is_local_address = nat.uses_interface_addresses() && routes.is_local_address(tuple.dst);
            nat.translate_destination(from, tuple, is_local_address)
        };
        if tuple.dst.is_v4() {
            return translate(tuple).or_else(|| self.full_cone_destination(nat, tuple));
        }
        nat.nat64().has_address(tuple.dst).then(|| {
            let embedded: Tuple = tuple.with_embedded_destination();
            let tuple: Tuple = translate(&embedded).map_or(embedded, |real| real.tuple);
            TranslatedDestination { tuple, may_be_snat_endpoint: false }
        })
    }

    /// Returns the inside host if the flow's destination is a full-cone mapping.
    fn full_cone_destination(&self, nat: &NatRules, tuple: &Tuple) -> Option<TranslatedDestination> {
        let public =
            TransportEndpoint::destination(tuple).filter(|public| nat.is_full_cone(public.address))?;
        let host = self.reply_index.full_cone_mappings.private_endpoint(&public)?;
        let tuple = Tuple { dst: host.address, dst_port: host.port, ..*tuple };
        Some(TranslatedDestination { tuple, may_be_snat_endpoint: true })
    }

    /// Returns the real destination of a passive FTP data connection whose control session is subject to
    /// destination NAT. Returns `None` for active FTP.
    pub(in crate::engine) fn child_dnat_destination(
        &self,
        routes: &RouteSnapshot,
        nat: &NatRules,
        parent: &ParentSession,
        from: ZoneId,
        child: &Tuple,
    ) -> Option<TranslatedDestination> {
        let control = Some(parent.tuple(child)).filter(|_| !parent.server_connects_to_client)?;
        let server = self.dnat_destination_with_rules(routes, nat, from, &control)?.tuple.dst;
        Some(TranslatedDestination { tuple: Tuple { dst: server, ..*child }, may_be_snat_endpoint: false })
    }

    /// Returns true if `nat` would send the session to a different server, no longer uses its public
    /// address, or has no NAT64 entry for it. A TCP connection survives any other change. A connectionless unicast flow, which its next
    /// packet recreates, also counts as changed if it would get a different source address. `parent` is
    /// the control session if the session is an FTP data connection. With `new_zones`, any session
    /// is compared with a new flow between those zones.
    pub(in crate::engine) fn is_nat_mapping_changed(
        &self,
        sessions: &Sessions,
        routes: &RouteSnapshot,
        slot: SlotId,
        parent: Option<ParentSession>,
        nat: Option<&NatRules>,
        new_zones: Option<[ZoneId; 2]>,
    ) -> bool {
        let (hot, original, nat_tuple) =
            (sessions.hot(slot), sessions.original_tuple(slot), self.nat_tuple(sessions, slot));
        let must_match_new_flow =
            new_zones.is_some() || hot.protocol != proto::TCP && !original.dst.is_multicast();
        if nat_tuple.is_none() && !original.src.is_v4() {
            // The session is older than the prefix, whose addresses are never routed natively.
            return nat.is_some_and(|nat| {
                [original.src, original.dst].iter().any(|it| nat.nat64().has_address(*it))
            });
        }
        if nat_tuple.is_none() && (nat.is_none() || !must_match_new_flow) {
            return false;
        }
        let ([from, to], translated) =
            (new_zones.unwrap_or(hot.ingress_zones), nat_tuple.unwrap_or(original));
        let dnat = nat.and_then(|nat| match parent {
            Some(parent) => self.child_dnat_destination(routes, nat, &parent, from, &original),
            None => self.dnat_destination_with_rules(routes, nat, from, &original),
        });
        let real = dnat.map_or(original, |real| real.tuple);
        if (real.dst, real.dst_port) != (translated.dst, translated.dst_port) {
            return true;
        }
        let Some(nat) = nat else { return translated != original };
        // Replies to a changed client port are only recognised while the server is published.
        let has_other_port_only = translated.src == original.src && translated.src_port != original.src_port;
        if has_other_port_only && dnat.is_none() && !nat.is_real_server_address(real.dst) {
            return true;
        }
        let is_local_address = nat.uses_interface_addresses() && routes.is_local_address(translated.src);
        if translated.src != original.src && !is_local_address && !nat.is_snat_address(translated.src) {
            return true;
        }
        if nat.collides_with_virtual_service(&translated) {
            return true;
        }
        let nat64_entry = real.is_nat64().then(|| nat.nat64().first_match([from, to], original.dst, &real));
        if nat64_entry == Some(None) {
            return true;
        }
        if !must_match_new_flow {
            return false;
        }
        if let Some(static_address) = nat.static_public_address(to, original.src) {
            return translated.src != static_address;
        }
        match nat64_entry.flatten().map_or_else(|| nat.source_nat_address(from, to, &real), |(_, it)| it) {
            // Hairpin NAT translates the client without a rule.
            SourceNatAddress::Keep => translated.src != original.src && dnat.is_none(),
            SourceNatAddress::Interface => !is_local_address,
            SourceNatAddress::Pool(pool) => nat.pool(pool).is_none_or(|pool| !pool.contains(translated.src)),
            SourceNatAddress::Group => {
                translated.src == original.src
                    || nat.is_pool_address(translated.src)
                    || nat.is_static_public_address(translated.src)
            }
        }
    }

    /// Returns true if this node translated the session before it joined the cluster, so that the NAT port
    /// may now belong to another node. Such a session is not replicated.
    pub(in crate::engine) fn was_translated_before_cluster_join(
        &self,
        sessions: &Sessions,
        slot: SlotId,
    ) -> bool {
        let cold = sessions.cold_lines(slot);
        cold.flags & cold_flag::HAS_NAT != 0
            && cold.is_from_this_run(self.incarnation)
            && self.invalid_before.is_some_and(|at| (cold.created_ms as i64) < at.0 as i64)
            // A session that has returned from a peer can look older than it is.
            && !sessions.is_shared_with_peer(slot)
    }
}
