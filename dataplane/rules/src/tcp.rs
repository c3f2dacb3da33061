//! `[tcp]` and `[mss]` in compiled form (J4 to J8).

use crate::Action;
use crate::idle_timeout::timeout_class;
use crate::model::{PolicyFile, TimeWaitSetting};
use crate::names::{IdsExhausted, NameRegistry, TimeoutClassId};
use crate::objects::ConfiguredIdleTimeout;
use crate::timeouts::TimeoutSource;

/// Idle timeout after the final ACK of a TCP FIN exchange, in seconds (J6).
const LAST_ACK_TIMEOUT_S: u32 = 2;

/// `tcp.time_wait` in compiled form (J6).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeWait {
    /// A closed session gets this timeout class.
    Class(TimeoutClassId),
    /// A closed session keeps the idle timeout that it had while it was established.
    Ageout,
}

/// `[tcp]` and `[mss]` in compiled form (J4 to J8).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpPolicy {
    /// Timeout class until the handshake completes (J4).
    pub handshake_timeout_class: TimeoutClassId,
    /// Timeout after the second FIN (J6).
    pub time_wait: TimeWait,
    /// Timeout class after the final ACK of the FIN exchange: 2 s (J6).
    pub last_ack_timeout_class: TimeoutClassId,
    /// Apply the `time_wait` timeout from the first FIN instead of the second (J6).
    pub half_close_time_wait: bool,
    /// A valid RST ends the session immediately (J5).
    pub rst_invalidate: bool,
    /// A completed FIN exchange ends the session immediately (J6).
    pub fin_invalidate: bool,
    /// Drop a TCP packet that has no session and is not a SYN (J7). Packets from a tunnel use
    /// `syn_check_in_tunnel` instead.
    pub syn_check: bool,
    /// Drop payload sent before the handshake completes (J7).
    pub strict_syn_check: bool,
    /// Drop out-of-window segments (J7).
    pub sequence_check: bool,
    /// Drop out-of-window RSTs (J7).
    pub rst_sequence_check: bool,
    /// True if any enabled rule replies to TCP packets without a session, through `tcp_rst` (J7) or `reject`
    /// (J1).
    pub replies_to_sessionless_packets: bool,
    /// True if any enabled rule has `tcp_rst = true`.
    pub has_tcp_rst_rules: bool,
    /// True if any enabled rule has `tcp_checks = false`.
    pub has_unchecked_rules: bool,
    /// The value to which the MSS option of SYNs is clamped (J8).
    pub mss_max: Option<u16>,
    /// Clamp the MSS to fit the MTUs of both directions of the flow (J8).
    pub mss_fits_mtu: bool,
    /// Like `syn_check`, for packets from a tunnel (J7).
    pub syn_check_in_tunnel: bool,
    /// MSS clamp for SYNs that enter or leave a tunnel. `None` falls back to `mss_max`. In either case, the
    /// MSS is also clamped to fit the tunnel's MTU (J8).
    pub mss_tunnel: Option<u16>,
}

impl TcpPolicy {
    /// Returns the timeout classes of the TCP states.
    pub(crate) fn timeout_classes(&self) -> impl Iterator<Item = TimeoutClassId> + use<> {
        let time_wait = match self.time_wait {
            TimeWait::Class(class) => Some(class),
            TimeWait::Ageout => None,
        };
        [self.handshake_timeout_class, self.last_ack_timeout_class].into_iter().chain(time_wait)
    }
}

pub(crate) fn compile_tcp_policy(
    file: &PolicyFile,
    names: &mut NameRegistry,
) -> Result<TcpPolicy, IdsExhausted> {
    let t = &file.tcp;
    let mut class_for_seconds =
        |s, source| names.intern_class(timeout_class(ConfiguredIdleTimeout::Seconds(s), source));
    Ok(TcpPolicy {
        handshake_timeout_class: class_for_seconds(t.initial_timeout_s, TimeoutSource::TcpInitial)?,
        time_wait: match t.time_wait {
            TimeWaitSetting::Seconds(s) => TimeWait::Class(class_for_seconds(s, TimeoutSource::TcpTimeWait)?),
            TimeWaitSetting::Ageout => TimeWait::Ageout,
        },
        last_ack_timeout_class: class_for_seconds(LAST_ACK_TIMEOUT_S, TimeoutSource::TcpLastAck)?,
        half_close_time_wait: t.half_close_time_wait,
        rst_invalidate: t.rst_invalidate,
        fin_invalidate: t.fin_invalidate,
        syn_check: t.syn_check,
        strict_syn_check: t.strict_syn_check,
        sequence_check: t.sequence_check,
        rst_sequence_check: t.rst_sequence_check,
        replies_to_sessionless_packets: file
            .rules
            .iter()
            .any(|r| r.enabled && (r.tcp_rst || r.action == Action::Reject)),
        has_tcp_rst_rules: file.rules.iter().any(|rule| rule.enabled && rule.tcp_rst),
        has_unchecked_rules: file.rules.iter().any(|rule| rule.enabled && rule.skips_tcp_checks),
        mss_max: file.mss.all_tcp,
        mss_fits_mtu: file.mss.fits_mtu,
        syn_check_in_tunnel: t.syn_check_in_tunnel,
        mss_tunnel: file.mss.tunnel_mss,
    })
}
