//! The policy keys for aggressive ageing and limits.

use super::PROTOCOL;
use crate::keys::NEW_KEYS_FORMAT;
use crate::keys::ValueType::*;

crate::table_keys! {
    /// `[aging]` defines when aggressive ageing starts and stops, and which sessions expire first. For advice
    /// on choosing values, see [Full session tables](../operating/full-tables.md).
    pub(crate) const AGING_KEYS {
        /// Aggressive ageing starts when [table occupancy](../operating/monitoring.md#table-occupancy) rises
        /// above this percentage. 100 disables aggressive ageing.
        "high_watermark": Integer(0, 100), Literal("100");
        /// Aggressive ageing stops when occupancy falls below this percentage. If `high_watermark` is below
        /// 100, you must set `low_watermark` to a value between 1 and `high_watermark`.
        "low_watermark": Integer(0, 100), Literal("100");
        /// Aggressive ageing shortens idle timeouts by this many seconds. No timeout is shortened to less
        /// than 3 seconds.
        "early_ageout": Integer(1, 65_535), Literal("20");
        /// Minimum duration of aggressive ageing, in seconds. If aggressive ageing restarts within a minute
        /// of stopping, the minimum duration doubles each time, up to 5 minutes, to damp flapping.
        "dwell": Integer(0, 60), Literal("2");
        /// Overrides `early_ageout` for up to 16 applications or protocols.
        "early": List(&Table(&EARLY_AGEOUT_ENTRY_KEYS)), Optional;
        /// During aggressive ageing, a new flow that finds no room [displaces an established
        /// session](../operating/full-tables.md#idle-sessions) that has been idle for this time, or for this
        /// share of its timeout. A plain number means seconds.
        "displace_idle": AnyOf(&[Integer(1, 65_535), Text(r#"`"1s"` to `"65535s"`, or `"1%"` to `"100%"`"#)]),
            Implied("off");
    }

    /// Each entry in the `early` list needs a `cutoff`. It also needs exactly one key that selects sessions:
    /// `application`, `protocol` or `defaults`.
    ///
    /// If several entries match a session, `application` takes precedence over `protocol`, and `protocol`
    /// over `defaults`.
    pub(crate) const EARLY_AGEOUT_ENTRY_KEYS {
        /// Selects the sessions of this application.
        "application": Text("application name"), Optional;
        /// Selects the sessions of this protocol.
        "protocol": PROTOCOL, Optional;
        /// Must be `true`. Selects all sessions whose idle timeout comes from `[timeouts]`, not from an
        /// application, a rule or `[session_ttl]`.
        "defaults": Boolean, Optional;
        /// How much to subtract from the session's idle timeout, either in seconds or as a percentage.
        "cutoff": Text(r#"`"1s"` to `"65535s"`, or `"1%"` to `"100%"`"#), Required;
    }

    /// `[limits]` [protects the session table](../operating/full-tables.md) as a whole.
    ///
    /// Sessions that are replicated from other nodes count towards these limits and towards named limits.
    /// However, the limits do not block replication: a node that has reached a limit still accepts sessions
    /// from its peers.
    pub(crate) const LIMITS_KEYS {
        /// Percentage of the session table to keep in reserve. The reserve is for sessions replicated from
        /// other nodes, and for sessions of rules with `critical = true`.
        "reserve_percent": Integer(0, 50), Implied("2 in a cluster, 0 on a standalone node");
        /// Maximum number of sessions per source address and ingress zone. An IPv6 /64 counts as one source,
        /// and reset connections do not count. 0 means no limit. This limit applies in addition to [named
        /// limits](#limit), which are the better choice.
        "sessions_per_source": Integer(0, 50_000_000), Literal("0");
        /// Maximum percentage of the session table that incomplete TCP handshakes may occupy, including those
        /// that the server has refused. At the limit, a new handshake displaces the oldest one. 0 means no
        /// limit.
        "half_open_percent": Integer(0, 100), Literal("0");
        /// If `true`, the hosts that have the most sessions or NAT ports are [refused
        /// first](../operating/full-tables.md#default-protection) when these run out.
        "fair_share": Boolean, Literal("true");
    }

    /// A named limit restricts the sessions and the bandwidth of the [zones](#zone) and [rules](#rule) that refer
    /// to it with `limit`. At most one named limit applies to a flow: that of its rule, or otherwise that of its ingress
    /// zone. A policy can have up to 64 named limits. For advice on choosing values, see [Session
    /// limits](../operating/full-tables.md#named-limits).
    ///
    /// - A limit counts only the sessions to which it applies. Zones and rules that use the same limit share
    /// its counts, except that a source is counted separately in each ingress zone.
    /// - A destination is the server's real address, after destination NAT.
    /// - Reset connections do not count towards `sessions_per_source` or `sessions_per_destination`.
    /// - `tidegate policy check` warns about a limit that is unused or limits nothing.
    pub(crate) const NAMED_LIMIT_KEYS {
        /// Name of the limit. The name `none` is reserved.
        "name": Text("name"), Required;
        /// Comment on the limit.
        "description": Text("text"), Optional;
        /// Maximum number of sessions from one source. 0 means no limit.
        "sessions_per_source": Integer(0, 50_000_000), Literal("0");
        /// Maximum number of sessions to one destination address. At the limit, a new flow displaces the
        /// oldest unfinished TCP handshake. 0 means no limit.
        "sessions_per_destination": Integer(0, 50_000_000), Literal("0");
        /// Maximum number of new sessions from one source per second or per minute.
        "new_per_source": Text(r#"`"N/s"` or `"N/m"`, with N in 1..100000"#), Implied("no limit");
        /// Number of sessions that a source may open at once after a pause. Requires `new_per_source`.
        "burst": Integer(1, 1_000_000), Implied("N");
        /// IPv6 addresses in the same prefix of this length count as one source for the keys that end in
        /// `_per_source`.
        "ipv6_prefix": Integer(32, 128), Literal("128");
        /// Number of incomplete TCP handshakes to one destination address at which SYNs from unverified
        /// sources are [challenged](../operating/full-tables.md#syn-flood-protection). 0 disables the
        /// challenge.
        "syn_flood": Integer(0, 50_000_000), Literal("0");
        /// The rates of each source.
        "bandwidth_per_source": Table(&BANDWIDTH_KEYS), Optional, format NEW_KEYS_FORMAT;
        /// The rates of all sessions of the limit together.
        "bandwidth": Table(&BANDWIDTH_KEYS), Optional, format NEW_KEYS_FORMAT;
        /// If `true`, flows and packets over the limit are reported, but are neither refused nor challenged.
        "log_only": Boolean, Literal("false");
    }

    /// Each node drops the packets that exceed a [bandwidth limit](../operating/bandwidth.md). A rate counts the bits
    /// of IP packets, from 10 kbit/s to 100 Gbit/s. Write it as `"10Mbit/s"`, `"10 Mbps"`, `"10mbit"` or `"1.5G"`. A
    /// unit that could mean bytes, such as `MB`, is refused.
    pub(crate) const BANDWIDTH_KEYS {
        /// The rate from the host that opened the session. With a port forward, that is the remote client.
        "upload": Text("rate"), Implied("no limit");
        /// The rate towards that host.
        "download": Text("rate"), Implied("no limit");
    }
}
