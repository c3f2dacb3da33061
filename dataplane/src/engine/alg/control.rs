//! Parses FTP control connections and opens pinholes for the data connections that they announce, on this
//! node and on its peers.

use super::counters::{AlgCounters, AlgRefusal};
use super::pinholes::{CountingFilter, Pinhole, PinholeKey};
use super::{AlgState, address_pair_hash};
use crate::addr::{Tuple, proto};
use crate::engine::nat::NatState;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::sessions::Sessions;
use crate::ftp::{FtpParser, FtpSide, ParsedLine, rewrite_pasv_reply};
use crate::names::ZoneId;
use crate::packet::rewrite::replace_payload;
use crate::packet::{Fragment, L4};
use crate::route::RouteSnapshot;
use crate::session::Direction;
use crate::session::record::{DirectionState, cold_flag};
use crate::session::replica::{ParentSession, PinholeRecord};
use crate::session::tcp::track_flag;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use std::collections::BTreeMap;

/// Lifetime of a pinhole. This allows time for the server to find the file before it opens the data
/// connection.
const PINHOLE_LIFETIME_MS: u32 = 60_000;
/// Time to wait for the data that precedes an out-of-order segment of a control session, if other nodes also
/// forward the session. `REORDER_WAIT_MAX_MS` limits how long the engine keeps checking whether they do. A
/// data connection that arrives in the meantime is parked for longer than `SEGMENT_REORDER_WAIT_MS`.
const SEGMENT_REORDER_WAIT_MS: u64 = 4;
const REORDER_WAIT_MAX_MS: u64 = 100;
/// Maximum number of control sessions that one engine parses. Each parser takes 1.4 kB.
const FTP_PARSERS_MAX: usize = 16_384;
/// Maximum number of data connection announcements accepted from one segment. Real clients wait for a reply
/// to each.
const DATA_ANNOUNCEMENTS_PER_SEGMENT_MAX: usize = 4;
/// Parsed data connection announcements, each with its sender (client or server) and the TCP sequence number
/// that follows its line.
pub(in crate::engine) type FtpDataAnnouncements =
    ArrayVec<(FtpSide, u32, ParsedLine), DATA_ANNOUNCEMENTS_PER_SEGMENT_MAX>;
/// Lowest port allowed for a data connection. Lower ports belong to well-known services.
const DATA_PORT_MIN: u16 = 1_024;

/// Control sessions with a buffered out-of-order segment, and the time at which each wait began.
pub(in crate::engine) struct OutOfOrderSegmentWaits(BTreeMap<SlotId, Now>);

impl OutOfOrderSegmentWaits {
    /// Calls `try_resume` for each session that has waited for `SEGMENT_REORDER_WAIT_MS`. A wait ends when
    /// `try_resume` returns true, or after `REORDER_WAIT_MAX_MS`.
    pub(in crate::engine) fn resume_overdue_parsers(
        &mut self,
        now: Now,
        mut try_resume: impl FnMut(SlotId) -> bool,
    ) {
        self.0.retain(|slot, since| {
            let waited = now.ms_since(*since);
            if waited >= SEGMENT_REORDER_WAIT_MS && try_resume(*slot) {
                return false;
            }
            waited < REORDER_WAIT_MAX_MS
        });
    }
}

/// Returns the highest acknowledgement number sent in each direction, or `None` if it is unknown.
fn highest_ack_by_direction(directions: &[DirectionState; 2]) -> [Option<u32>; 2] {
    directions.map(|dir_state| Some(dir_state.ack_max).filter(|ack| *ack != 0))
}

impl AlgState {
    /// Sets or clears the flag that makes the FTP ALG parse the session. Clearing the flag also closes the
    /// session's pinholes. A child carries file data, so it never becomes a control session.
    pub(in crate::engine) fn set_ftp_control(
        &mut self,
        sessions: &mut Sessions,
        nat: &NatState,
        routes: &RouteSnapshot,
        counters: &mut AlgCounters,
        slot: SlotId,
        is_control: bool,
    ) {
        let was_control = sessions.cold_lines(slot).flags & cold_flag::ALG_CONTROL != 0;
        if is_control == was_control || is_control && self.parent_of(slot).is_some() {
            return;
        }
        sessions.cold_mut(slot).flags ^= cold_flag::ALG_CONTROL;
        let hosts_hash = control_hosts_hash(sessions, slot);
        let update_filter = if is_control { CountingFilter::add } else { CountingFilter::remove };
        update_filter(&self.shared.control_session_filter, hosts_hash);
        if is_control {
            self.control_sessions += 1;
        } else {
            self.control_sessions -= 1;
            self.ftp_parsers_by_slot.remove(&slot);
            self.close_pinholes(sessions, nat, routes, counters, slot);
        }
    }

    /// Returns true if a packet without a session may belong to an FTP data connection whose pinhole or
    /// session a peer has not replicated yet.
    pub(in crate::engine) fn may_be_ftp_data(&self, sessions: &Sessions, ctx: &PacketContext) -> bool {
        let Tuple { src, dst, dst_port, protocol, .. } = ctx.tuple;
        protocol == proto::TCP
            && (!is_opening_packet(ctx) || dst_port >= DATA_PORT_MIN)
            && self.shared.control_session_filter.may_contain(address_pair_hash(
                sessions,
                src.min(dst),
                src.max(dst),
                0,
            ))
    }

    /// Parses the buffered segments of a control session without the data that precedes them.
    pub(in crate::engine) fn resume_ftp_parsing(&mut self, slot: SlotId) -> FtpDataAnnouncements {
        let mut announcements = FtpDataAnnouncements::new();
        let Some(parser) = self.ftp_parsers_by_slot.get_mut(&slot) else { return announcements };
        parser.flush_buffered(&mut |speaker, announcement_seq, announcement| {
            _ = announcements.try_push((speaker, announcement_seq, announcement))
        });
        announcements
    }

    /// Returns the time within which the sweep must run to parse buffered out-of-order segments of FTP
    /// control sessions, or `None` if there are none.
    pub(in crate::engine) fn alg_poll_delay_ms(&self) -> Option<u32> {
        (!self.out_of_order_since_by_slot.is_empty()).then_some(SEGMENT_REORDER_WAIT_MS as u32)
    }

    /// Opens a pinhole. `is_local` is true if this node parsed the announcement. Returns `Ok(false)` if the
    /// same or a later announcement has already opened the pinhole.
    pub(in crate::engine) fn open_pinhole(
        &self,
        sessions: &Sessions,
        nat: &NatState,
        routes: &RouteSnapshot,
        record: &PinholeRecord,
        is_local: bool,
        now: Now,
    ) -> Result<bool, AlgRefusal> {
        let PinholeRecord {
            control_session_id,
            tuple,
            server_connects_to_client,
            announcement_end_tcp_seq,
            ..
        } = *record;
        let parent = ParentSession {
            id: control_session_id,
            src_and_dst_ports: [tuple.src_port, tuple.dst_port],
            server_connects_to_client,
        };
        let key = pinhole_key(
            nat,
            routes,
            &tuple,
            record.ingress_zones[Direction::Original],
            server_connects_to_client,
            record.expected_dst_port,
        );
        let pinhole = Pinhole {
            parent,
            control_tuple: tuple,
            control_uplink: sessions
                .find_by_id(control_session_id, &tuple)
                .map(|slot| sessions.uplink_entry(slot).uplink())
                .unwrap_or_default(),
            zones: parent.orient_zones_for_child(record.ingress_zones),
            announcement_seq: announcement_end_tcp_seq,
            expires_at: Now(now.0 + u64::from(record.remaining_lifetime_ms.min(PINHOLE_LIFETIME_MS))),
            hash: address_pair_hash(sessions, key.src, key.dst, key.dst_port),
            is_local,
            is_used: false,
        };
        self.shared.pinholes.open(key, pinhole)
    }

    /// Closes the pinholes of a control session.
    pub(in crate::engine) fn close_pinholes(
        &mut self,
        sessions: &Sessions,
        nat: &NatState,
        routes: &RouteSnapshot,
        counters: &mut AlgCounters,
        slot: SlotId,
    ) {
        let (id, tuple, shared) =
            (sessions.cold_lines(slot).id(), sessions.original_tuple(slot), &self.shared);
        if !shared.pinholes.is_empty() {
            let from = sessions.hot(slot).ingress_zones[Direction::Original];
            for reversed in [false, true] {
                shared.pinholes.close_for_parent(id, &pinhole_key(nat, routes, &tuple, from, reversed, 0));
            }
            counters.pinholes_removed_unused += shared.pinholes.take_unused_pinhole_removal_count();
        }
    }

    /// Returns true if the control session has a parser, or if one may be created for the payload `bytes`.
    /// Counts a refusal if the limit on parsers is reached.
    pub(in crate::engine) fn admit_ftp_parser(
        &self,
        counters: &mut AlgCounters,
        slot: SlotId,
        bytes: &[u8],
    ) -> bool {
        if !self.ftp_parsers_by_slot.contains_key(&slot) {
            if bytes.is_empty() {
                return false;
            }
            if self.ftp_parsers_by_slot.len() >= FTP_PARSERS_MAX {
                counters.refused_announcements_by_reason[AlgRefusal::LimitReached as usize] += 1;
                return false;
            }
        }
        true
    }

    /// Parses the payload `bytes`, which starts at TCP sequence number `seq`, and returns the data
    /// connections that it announces. Call [`AlgState::admit_ftp_parser`] first.
    pub(in crate::engine) fn parse_segment(
        &mut self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        seq: u32,
        bytes: &[u8],
        now: Now,
    ) -> FtpDataAnnouncements {
        let directions = &sessions.cold_lines(slot).tracking_by_direction;
        let first_data_seq = |dir_state: &DirectionState| {
            dir_state.has_flags(track_flag::SYN).then(|| dir_state.isn.wrapping_add(1))
        };
        let first_data_seqs = [first_data_seq(&directions[0]), first_data_seq(&directions[1])];
        let acked = highest_ack_by_direction(directions);
        let parser: &mut FtpParser =
            self.ftp_parsers_by_slot.entry(slot).or_insert_with(|| Box::new(FtpParser::new(first_data_seqs)));
        let mut announcements = FtpDataAnnouncements::new();
        let sender = if direction == Direction::Original { FtpSide::Client } else { FtpSide::Server };
        parser.process_segment(sender, seq, bytes, acked, &mut |speaker, announcement_seq, announcement| {
            // No real client exceeds `DATA_ANNOUNCEMENTS_PER_SEGMENT_MAX` in one segment, so ignore the excess.
            let _ = announcements.try_push((speaker, announcement_seq, announcement));
        });
        if parser.has_buffered_segments() {
            self.out_of_order_since_by_slot.entry(slot).or_insert(now);
        }
        announcements
    }

    /// Returns true if any control session has a buffered out-of-order segment.
    pub(in crate::engine) fn has_out_of_order_waits(&self) -> bool {
        !self.out_of_order_since_by_slot.is_empty()
    }

    /// Takes the waiting control sessions. Return them with [`AlgState::restore_out_of_order_waits`].
    pub(in crate::engine) fn take_out_of_order_waits(&mut self) -> OutOfOrderSegmentWaits {
        OutOfOrderSegmentWaits(std::mem::take(&mut self.out_of_order_since_by_slot))
    }

    pub(in crate::engine) fn restore_out_of_order_waits(&mut self, waits: OutOfOrderSegmentWaits) {
        self.out_of_order_since_by_slot = waits.0;
    }

    /// Calls `on_pinhole` for every open pinhole of a control session.
    pub(in crate::engine) fn visit_open_pinholes(
        &self,
        sessions: &Sessions,
        nat: &NatState,
        routes: &RouteSnapshot,
        slot: SlotId,
        now: Now,
        on_pinhole: &mut dyn FnMut(&PinholeRecord),
    ) {
        let (cold, shared) = (sessions.cold_lines(slot), &self.shared);
        if cold.flags & cold_flag::ALG_CONTROL == 0 || shared.pinholes.is_empty() {
            return;
        }
        let (tuple, ingress_zones): (Tuple, [ZoneId; 2]) =
            (sessions.original_tuple(slot), sessions.hot(slot).ingress_zones);
        for server_connects_to_client in [false, true] {
            let key = pinhole_key(
                nat,
                routes,
                &tuple,
                ingress_zones[Direction::Original],
                server_connects_to_client,
                0,
            );
            for (pinhole_key, pinhole) in shared.pinholes.list_open(cold.id(), &key, now) {
                let remaining_lifetime_ms = pinhole.expires_at.ms_since(now) as u32;
                let (control_session_id, expected_dst_port, announcement_end_tcp_seq) =
                    (cold.id(), pinhole_key.dst_port, pinhole.announcement_seq);
                on_pinhole(&PinholeRecord {
                    control_session_id,
                    tuple,
                    ingress_zones,
                    server_connects_to_client,
                    expected_dst_port,
                    announcement_end_tcp_seq,
                    remaining_lifetime_ms,
                });
            }
        }
    }

    /// Opens a pinhole received from a peer, unless its port belongs to a well-known service.
    pub(in crate::engine) fn open_pinhole_from_peer(
        &self,
        sessions: &Sessions,
        nat: &NatState,
        routes: &RouteSnapshot,
        record: &PinholeRecord,
        now: Now,
    ) {
        if record.expected_dst_port >= DATA_PORT_MIN {
            // If the pinhole table is full, the data connection finds no pinhole here. Refusals are counted
            // only on the node that saw the announcement.
            let _ = self.open_pinhole(sessions, nat, routes, record, false, now);
        }
    }
}

fn control_hosts_hash(sessions: &Sessions, slot: SlotId) -> u64 {
    let hot = sessions.hot(slot);
    address_pair_hash(sessions, hot.low_addr.min(hot.high_addr), hot.low_addr.max(hot.high_addr), 0)
}

/// Validates the announcement of a data connection, and returns the pinhole to open for it.
pub(in crate::engine) fn pinhole_for_announcement(
    sessions: &Sessions,
    nat: &NatState,
    slot: SlotId,
    speaker: FtpSide,
    announcement_end_tcp_seq: u32,
    announcement: ParsedLine,
) -> Result<PinholeRecord, AlgRefusal> {
    let (tuple, real) = (sessions.original_tuple(slot), nat.policy_tuple(sessions, slot));
    let speaker_addresses = if speaker == FtpSide::Client { [tuple.src; 2] } else { [tuple.dst, real.dst] };
    let ParsedLine::Announcement(endpoint) = announcement else { return Err(AlgRefusal::Malformed) };
    if endpoint.address.is_some_and(|address| !speaker_addresses.contains(&address)) {
        return Err(AlgRefusal::ThirdParty);
    }
    if speaker == FtpSide::Client
        && nat.nat_tuple(sessions, slot).is_some_and(|nat_tuple| nat_tuple.src != tuple.src)
    {
        return Err(AlgRefusal::ClientBehindNat);
    }
    if endpoint.port < DATA_PORT_MIN {
        return Err(AlgRefusal::LowPort);
    }
    Ok(PinholeRecord {
        control_session_id: sessions.cold_lines(slot).id(),
        tuple,
        ingress_zones: sessions.hot(slot).ingress_zones,
        server_connects_to_client: speaker == FtpSide::Client,
        expected_dst_port: endpoint.port,
        announcement_end_tcp_seq,
        remaining_lifetime_ms: PINHOLE_LIFETIME_MS,
    })
}

/// Returns the pinhole key for a data connection of `control`: from server to client if `reversed` (active
/// FTP), otherwise from client to server.
fn pinhole_key(
    nat: &NatState,
    routes: &RouteSnapshot,
    control: &Tuple,
    from: ZoneId,
    reversed: bool,
    dst_port: u16,
) -> PinholeKey {
    if reversed {
        return PinholeKey {
            src: nat.tuple_after_dnat(routes, from, *control).dst,
            dst: control.src,
            dst_port,
        };
    }
    PinholeKey { src: control.src, dst: control.dst, dst_port }
}

/// Rewrites the server's real address in an outgoing FTP reply to the public address that the client
/// connected to.
#[cold]
pub(in crate::engine) fn rewrite_ftp_server_address(
    sessions: &Sessions,
    nat: &NatState,
    data: &mut [u8],
    ctx: &PacketContext,
    slot: SlotId,
) {
    let (public, real) = (sessions.original_tuple(slot).dst, nat.policy_tuple(sessions, slot).dst);
    let L4::Tcp(segment) = &ctx.packet.l4_info else { return };
    if public == real || ctx.packet.fragmentation != Fragment::Unfragmented {
        return;
    }
    let end = usize::from(ctx.packet.ip_end_offset);
    let start = end - usize::from(segment.payload_len);
    if let Some((offset, line)) =
        data.get(start..end).and_then(|bytes| rewrite_pasv_reply(bytes, real, public))
    {
        replace_payload(data, &ctx.packet, start + offset, &line);
    }
}
