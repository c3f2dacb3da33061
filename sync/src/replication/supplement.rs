//! The wire format of session supplements. A supplement belongs to the session record just before it.

use bincode::{Decode, Encode};
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::packet::{TcpHeaderFields, tcp_flags};
use tidegate_dataplane::session::replica::{InheritedCounts, SessionSupplement, TrafficCounts};

/// RFC 7323 section 2.3.
const WINDOW_SCALE_MAX: u8 = 14;
/// More bytes than 100 Gbit/s carry in two years.
const COUNT_MAX: u64 = 1 << 60;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) enum WireSupplement {
    ReconnectingSyn {
        seq: u32,
        window: u16,
        payload_len: u16,
        mss: Option<u16>,
        window_scale: Option<u8>,
    },
    InheritedCounts {
        total: TrafficCounts,
        provisional: Option<TrafficCounts>,
    },
    /// Sets the record's `is_dormant`. Another supplement may follow.
    Dormant,
}

impl From<SessionSupplement> for WireSupplement {
    fn from(supplement: SessionSupplement) -> Self {
        match supplement {
            SessionSupplement::ReconnectingSyn(TcpHeaderFields {
                seq,
                window,
                payload_len,
                mss,
                window_scale,
                ..
            }) => WireSupplement::ReconnectingSyn { seq, window, payload_len, mss, window_scale },
            SessionSupplement::InheritedCounts(InheritedCounts { total, provisional }) => {
                WireSupplement::InheritedCounts {
                    total,
                    provisional: (provisional != [0; 4]).then_some(provisional),
                }
            }
        }
    }
}

impl WireSupplement {
    /// `tuple` is that of the session.
    pub(super) fn validate(self, tuple: &Tuple) -> Option<SessionSupplement> {
        match self {
            WireSupplement::Dormant => None,
            WireSupplement::ReconnectingSyn { seq, window, payload_len, mss, window_scale } => {
                let syn = TcpHeaderFields {
                    seq,
                    ack: 0,
                    flags: tcp_flags::SYN,
                    window,
                    payload_len,
                    mss,
                    mss_offset: 0,
                    window_scale,
                    sack_permitted: false,
                };
                (tuple.protocol == proto::TCP && window_scale <= Some(WINDOW_SCALE_MAX))
                    .then_some(SessionSupplement::ReconnectingSyn(syn))
            }
            WireSupplement::InheritedCounts { total, provisional } => {
                let provisional: TrafficCounts = provisional.unwrap_or_default();
                let is_plausible: bool =
                    std::iter::zip(provisional, total).all(|(part, all)| part <= all && all <= COUNT_MAX);
                is_plausible
                    .then_some(SessionSupplement::InheritedCounts(InheritedCounts { total, provisional }))
            }
        }
    }
}
