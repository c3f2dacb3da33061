//! FTP ALG counters.

/// The reason why the FTP ALG refused to open a gate for an announced data connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum HelperRefusal {
    /// The announced address is not that of the host that announced it, so the connection would go to a third
    /// party (FTP bounce attack, RFC 2577 section 3).
    ThirdParty = 0,
    /// The port is below 1024. Such ports belong to well-known services and are not used to accept data
    /// connections.
    LowPort = 1,
    /// The line contains no valid address and port.
    Unclear = 2,
    /// The limit on gates or on parsed control sessions was reached.
    Full = 3,
    /// The client is behind source NAT, so the server could not connect to the announced address.
    Translated = 4,
}

impl HelperRefusal {
    /// All reasons, in discriminant order.
    pub const ALL: [HelperRefusal; 5] = [
        HelperRefusal::ThirdParty,
        HelperRefusal::LowPort,
        HelperRefusal::Unclear,
        HelperRefusal::Full,
        HelperRefusal::Translated,
    ];

    /// Returns the reason's stable external name.
    pub fn name(self) -> &'static str {
        match self {
            HelperRefusal::ThirdParty => "third_party",
            HelperRefusal::LowPort => "low_port",
            HelperRefusal::Unclear => "unclear",
            HelperRefusal::Full => "full",
            HelperRefusal::Translated => "translated",
        }
    }
}

/// Counters of announced FTP data connections, by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HelperCounters {
    /// Gates opened for announcements that this engine parsed.
    pub opened: u64,
    /// Connections that this engine admitted through a gate, regardless of which node opened the gate.
    pub used: u64,
    /// Locally opened gates that were removed without being used.
    pub unused: u64,
    /// Refused announcements, indexed by [`HelperRefusal`].
    pub refused: [u64; HelperRefusal::ALL.len()],
}

impl HelperCounters {
    /// Adds another engine's counts.
    pub fn add(&mut self, other: &HelperCounters) {
        // Destructure exhaustively, so that omitting a new counter is a compile error.
        let HelperCounters { opened, used, unused, refused } = other;
        self.opened += opened;
        self.used += used;
        self.unused += unused;
        self.refused.iter_mut().zip(refused).for_each(|(mine, theirs)| *mine += theirs);
    }
}
