//! The policy keys for timeouts, TCP tracking, logging and replication.

use super::PROTOCOL;
use crate::keys::ValueType::*;
use tidegate_rules::URGENT_BATCH_DELAY_MS;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;

crate::table_keys! {
    /// `[timeouts]` sets the idle timeout for each protocol, in seconds. [More specific
    /// timeouts](#which-idle-timeout-a-session-gets) take precedence.
    pub(crate) const TIMEOUTS_KEYS {
        /// Idle timeout of established TCP connections.
        "tcp": Integer(1, TIMEOUT_S_MAX), Literal("1800");
        /// Idle timeout of UDP sessions.
        "udp": Integer(1, TIMEOUT_S_MAX), Literal("60");
        /// Idle timeout of ICMP and ICMPv6 queries, such as echo requests.
        "icmp": Integer(1, TIMEOUT_S_MAX), Literal("60");
        /// Idle timeout of an ICMP query after its reply has arrived. This timeout replaces only the `icmp`
        /// timeout, not a more specific one such as a rule's `session_ttl`.
        "icmp_reply": Integer(1, TIMEOUT_S_MAX), Literal("4");
        /// Idle timeout of SCTP sessions.
        "sctp": Integer(1, TIMEOUT_S_MAX), Literal("60");
        /// Idle timeout for GRE, ESP and all other protocols.
        "other": Integer(1, TIMEOUT_S_MAX), Literal("60");
    }

    /// `[tcp]` sets the timeouts for opening and closing TCP connections. It also controls the [TCP state
    /// checks](session-behaviour.md).
    pub(crate) const TCP_KEYS {
        /// Idle timeout in seconds for a connection that has not yet completed the three-way handshake.
        "initial_timeout": Integer(4, 300), Literal("20");
        /// If `true`, a valid RST removes the session immediately.
        "rst_invalidate": Boolean, Literal("false");
        /// If `true`, the session is removed as soon as both FINs have been acknowledged.
        "fin_invalidate": Boolean, Literal("false");
        /// Number of seconds to wait for the final ACK after the second FIN. Once the final ACK arrives, the
        /// session expires in 2 seconds. `"ageout"` disables both timers, so the session remains until its
        /// normal idle timeout expires.
        "time_wait": AnyOf(&[Integer(2, 600), Keywords(&["ageout"])]), Literal("150");
        /// If `true`, the `time_wait` timeout starts at the first FIN instead of the second FIN.
        "half_close_time_wait": Boolean, Literal("false");
        /// If `true`, only a SYN can start a TCP session. Any other TCP packet without a session is dropped.
        /// To reset the connection as well, set `tcp_rst` in the [rule](#rule).
        "syn_check": Boolean, Literal("true");
        /// If `true`, the node drops data segments that arrive before the handshake is complete. Requires
        /// `syn_check`.
        "strict_syn_check": Boolean, Literal("false");
        /// If `true`, segments outside the connection's TCP window are dropped.
        "sequence_check": Boolean, Literal("true");
        /// If `true`, RST segments outside the TCP window are dropped. Requires `sequence_check`.
        "rst_sequence_check": Boolean, Literal("false");
        /// If `true`, only a SYN can start a TCP session from a VPN tunnel of the [gateway](#gateway). For
        /// packets from these tunnels, this key replaces `syn_check`.
        "syn_check_in_tunnel": Boolean, Literal("true");
    }

    /// `[mss]` clamps the TCP maximum segment size (MSS). Tidegate can lower the MSS in a packet, but never
    /// raises it.
    pub(crate) const MSS_KEYS (unsupported_keys: &["gre_in", "gre_out"]) {
        /// Maximum MSS in every SYN and SYN-ACK, in bytes. `"mtu"` fits the MSS to the
        /// [MTU of the flow's routes](../operating/interfaces.md#narrow-links).
        "all_tcp": AnyOf(&[Integer(64, 65_535), Keywords(&["mtu"])]), Implied("no clamping");
        /// Maximum MSS for connections through a VPN tunnel of the [gateway](#gateway), overriding a number in `all_tcp`.
        /// Whatever the value, the MSS is also clamped to fit the tunnel MTU.
        "tunnel": Integer(64, 65_535), Implied("the value of `all_tcp`");
    }

    /// `[session_ttl]` sets a default idle timeout for TCP and SCTP. `[session_ttl]` can also set idle
    /// timeouts for individual destination ports.
    pub(crate) const SESSION_TTL_KEYS {
        /// Idle timeout in seconds for TCP and SCTP sessions that have no [more specific
        /// timeout](#which-idle-timeout-a-session-gets).
        "default": AnyOf(&[Integer(300, TIMEOUT_S_MAX), Keywords(&["never"])]),
            Implied("the protocol's timeout");
        "port": List(&Table(&PORT_ENTRY_KEYS)), Optional;
    }

    /// Each `[[session_ttl.port]]` entry sets the idle timeout for a protocol or a range of destination
    /// ports. A policy can have up to 4096 entries.
    ///
    /// - The port range applies to the destination port in the session's original direction (client to
    /// server).
    /// - A port range requires protocol 6 (TCP), 17 (UDP), 132 (SCTP), or 0, which applies the range to all
    /// three.
    /// - If entries overlap, an entry for a specific protocol takes precedence over an entry for protocol 0.
    /// Among entries for the same protocol, the narrower port range wins. Among entries with equally wide
    /// port ranges, the lower `id` wins. `tidegate policy check` warns about overlapping entries.
    pub(crate) const PORT_ENTRY_KEYS {
        /// Unique number of the entry.
        "id": Integer(0, 65_535), Required;
        /// Comment on the entry.
        "description": Text("text"), Optional;
        /// IP protocol to match. 0 matches every protocol.
        "protocol": PROTOCOL, Literal("0");
        /// First and last destination port to match. Set both keys or neither.
        "start_port": Integer(0, 65_535), Implied("all traffic of the protocol");
        /// First and last destination port to match. Set both keys or neither.
        "end_port": Integer(0, 65_535), Implied("all traffic of the protocol");
        /// Idle timeout of matching sessions, in seconds.
        "timeout": AnyOf(&[Integer(1, TIMEOUT_S_MAX), Keywords(&["never"])]), Literal("300");
    }

    /// Log destinations and rate limits are set in each node's [configuration](configuration.md#log).
    pub(crate) const LOG_KEYS (node_config_only_keys: &["level", "format", "syslog"]) {
        /// If `true`, the node logs flows that match no rule. It logs the first packet of each flow, as it
        /// does for a deny rule with `log = true`.
        "default_deny": Boolean, Literal("false");
    }

    /// `[replication]` controls failure detection and session replication between the nodes of a cluster. A
    /// standalone node ignores this table. The [replication guide](../operating/session-replication.md) explains when
    /// to change the defaults.
    ///
    /// The failure detection time is `heartbeat_interval_ms` × `heartbeat_misses`. The detection time must
    /// not exceed 10000 ms. Replicated sessions, other than ICMP, must have idle timeouts longer than the
    /// failure detection time, or they would expire before another node could take them over.
    pub(crate) const REPLICATION_KEYS {
        /// Interval between heartbeats.
        "heartbeat_interval_ms": Integer(5, 1000), Literal("20");
        /// Number of consecutive missed heartbeats after which a node is declared down.
        "heartbeat_misses": Integer(2, 100), Literal("5");
        /// The node holds the first packet of a flow until one peer (`"one"`) or every connected peer
        /// (`"all"`) has acknowledged the new session. With `"one"` or `"all"`, the session is replicated
        /// immediately, regardless of `min_age_s`.
        "setup_ack": Keywords(&["none", "one", "all"]), Literal(r#""none""#);
        /// Maximum time that the node holds a packet while it waits for the `setup_ack` acknowledgement.
        "setup_ack_timeout_ms": Integer(URGENT_BATCH_DELAY_MS + 1, 5000), Literal("150");
        /// Action when `setup_ack_timeout_ms` expires. `"release"` forwards the held packet. `"drop"` drops
        /// the packet and removes its session.
        "setup_ack_on_timeout": Keywords(&["release", "drop"]), Literal(r#""release""#);
        /// Maximum time that the node queues a packet that matches no session, in case another node has just
        /// created the session and replication has not delivered it yet. 0 disables queueing, and 1 is not
        /// allowed. The automatic value is 16 ms plus twice the round-trip time between the nodes, and is
        /// kept between 20 and 200 ms.
        "park_ms": Integer(0, 1000), Implied("automatic");
        /// Protocols whose sessions are replicated. A rule can override this setting with `sync`.
        "protocols": AnyOf(&[Keywords(&["any"]), List(&PROTOCOL)]), Literal(r#""any""#);
        /// A session is replicated only after it has existed for this many seconds.
        "min_age_s": Integer(0, 3600), Literal("0");
    }
}
