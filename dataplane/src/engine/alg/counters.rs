//! FTP ALG counters.

use strum::VariantArray;

/// The reason why the FTP ALG refused to open a pinhole for an announced data connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray, strum::IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum AlgRefusal {
    /// The announced address is not that of the host that announced it, so the connection would go to a third
    /// party (FTP bounce attack, RFC 2577 section 3).
    ThirdParty = 0,
    /// The port is below 1024. Such ports belong to well-known services and are not used to accept data
    /// connections.
    LowPort = 1,
    /// The line contains no valid address and port.
    #[strum(serialize = "unclear")]
    Malformed = 2,
    /// The limit on pinholes or on parsed control sessions was reached.
    #[strum(serialize = "full")]
    LimitReached = 3,
    /// The client is behind source NAT, so the server could not connect to the announced address.
    #[strum(serialize = "translated")]
    ClientBehindNat = 4,
}

impl AlgRefusal {
    /// All reasons, in discriminant order.
    pub const ALL: [AlgRefusal; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

crate::counters! {
    /// Counters of announced FTP data connections, by outcome.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub struct AlgCounters {
        /// Pinholes opened for announcements that this engine parsed.
        pub pinholes_opened: u64,
        /// Connections that this engine admitted through a pinhole, regardless of which node opened the pinhole.
        pub pinholes_used: u64,
        /// Locally opened pinholes that were removed without being used.
        pub pinholes_removed_unused: u64,
        /// Refused announcements, indexed by [`AlgRefusal`].
        pub refused_announcements_by_reason: [u64; AlgRefusal::ALL.len()],
    }
}
