//! The policy keys for rules and the objects that they refer to.

use super::PORT_RANGE;
use crate::keys::ValueType::*;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;

crate::table_keys! {
    /// A zone is a named set of interfaces that rules refer to. The policy can declare up to 1024 zones. Each
    /// node assigns its interfaces to zones in its own [configuration](configuration.md#port). If a
    /// `[[port]]` names a zone that is missing from the policy, all traffic to and from that interface is
    /// denied. `tidegate status` lists the zones that have no interface on the local node.
    pub(crate) const ZONE_KEYS {
        /// Name of the zone.
        "name": Text("name"), Required;
        /// Comment on the zone.
        "description": Text("text"), Optional;
        /// The [services on the firewall nodes themselves](../operating/security.md#restrict-access-to-the-nodes), such as SSH, that hosts
        /// in this zone may reach. `[]` permits no services, `["any"]` permits all, and the limit is 256.
        /// Required, except in the zone `tunnel` and in the zones of WireGuard peers. VPN peers and clients
        /// reach no service unless it is listed.
        "services": List(&AnyOf(&[Text("service name"), Table(&SERVICE_KEYS)])),
            Implied("`[]` where the key is not required");
        /// Limit for the flows that come from this zone, unless their rule sets `limit`.
        "limit": Text(r#"name of a `[[limit]]`, or `"none"`"#), Literal(r#""none""#);
        /// The [check of source addresses](../operating/full-tables.md#reverse-path-check) for new transit flows from
        /// this zone. With `true`, the route back to the source must have a next hop in this zone. `false` turns the
        /// default check off.
        "reverse_path": Boolean, Implied("drops the firewall's own addresses, and those of other zones' inside networks");
    }

    /// An entry of `services` is a service name, or a table that also restricts the clients.
    pub(crate) const SERVICE_KEYS {
        /// An [application](#application), `any`, `metrics` (the port of `metrics.listen`), `cluster` (the
        /// UDP ports for other members), `traceroute` (UDP 33434 to 33534), `bfd` (UDP 3784, 3785 and 4784),
        /// `dhcp-server` (UDP 67), or the IP protocol `ospf`, `pim` or `vrrp`.
        "service": Text("service name"), Required;
        /// Clients that may use the service.
        "source": Texts(r#"address sets, prefixes, addresses or `"any"`"#), Required;
    }

    /// An address set is a named list of prefixes. A policy can have up to 65535 address sets. The whole
    /// policy file can contain up to 1,000,000 prefixes.
    pub(crate) const ADDRESS_SET_KEYS {
        /// Name of the address set.
        "name": Text("name"), Required;
        /// Comment on the address set.
        "description": Text("text"), Optional;
        /// Members of the set. A prefix must not have host bits set.
        "prefixes": Texts("IPv4 and IPv6 prefixes or addresses"), Required;
    }

    /// An [address list](../operating/lists.md) can be used in the `source` and `destination` of a rule, like
    /// an address set. The policy only declares the list; you manage its entries with `tidegate list`. A
    /// policy can have up to 256 address lists.
    pub(crate) const ADDRESS_LIST_KEYS {
        /// Name of the address list. It must differ from the names of all address sets.
        "name": Text("name"), Required;
        /// Comment on the address list.
        "description": Text("text"), Optional;
        /// DNS servers that resolve the host names in the list.
        "dns": Texts("up to 3 servers, each an IP address or `ADDRESS:PORT`"),
            Implied("the servers in `/etc/resolv.conf`");
        /// Report the list as [outdated](../operating/feeds.md#notice-a-feed-that-has-stopped) if no
        /// `list replace` has succeeded for this many seconds. The list keeps its entries.
        "max_age_s": Integer(1, 31_622_400), Optional;
    }

    /// An application is a named combination of protocols and ports that rules can match. A policy can define
    /// up to 16384 custom applications in addition to the [predefined
    /// applications](#predefined-applications).
    pub(crate) const APPLICATION_KEYS {
        /// Name of the application. The names of predefined applications cannot be used.
        "name": Text("name"), Required;
        /// Comment on the application.
        "description": Text("text"), Optional;
        /// IP protocol to match.
        "protocol": AnyOf(&[Text("protocol name"), Integer(1, 255)]), Implied("required without terms");
        /// Ports to match. Valid only for TCP, UDP and SCTP. One of the two keys may list up to 64.
        "source_port": OneOrList(&PORT_RANGE), Implied("all ports");
        /// Ports to match. Valid only for TCP, UDP and SCTP. One of the two keys may list up to 64.
        "destination_port": OneOrList(&PORT_RANGE), Implied("all ports");
        /// ICMP query type to match. Valid only for `icmp` and `icmpv6`.
        "icmp_type": AnyOf(&[Text("[type name](#icmp-types)"), Integer(0, 255)]),
            Implied("all query types");
        /// ICMP code to match, together with `icmp_type`. Only 0 is accepted, because rules match only ICMP
        /// queries, and all queries have code 0.
        "icmp_code": Integer(0, 0), Optional;
        /// [Idle timeout](#which-idle-timeout-a-session-gets) of the application's sessions, in seconds.
        "inactivity_timeout": AnyOf(&[Integer(1, TIMEOUT_S_MAX), Keywords(&["never"])]), Optional;
        /// Controls the [FTP application layer gateway (ALG)](session-behaviour.md). With `"ftp"`, the ALG
        /// inspects every connection of this application. `"ignore"` disables the ALG for this application.
        "alg": Keywords(&["ftp", "ignore"]), Implied("inspect TCP port 21 only");
        "term": List(&Table(&TERM_KEYS)), Optional;
    }

    /// To match several protocols or port ranges, move `protocol`, the ports and the ICMP keys into
    /// `[[application.term]]` entries. An application can have up to 1024 terms, and matches a flow if any of
    /// its terms matches.
    pub(crate) const TERM_KEYS {
        /// IP protocol to match.
        "protocol": AnyOf(&[Text("protocol name"), Integer(1, 255)]), Required;
        /// Ports to match.
        "source_port": OneOrList(&PORT_RANGE), Implied("all ports");
        /// Ports to match.
        "destination_port": OneOrList(&PORT_RANGE), Implied("all ports");
        /// ICMP query type to match.
        "icmp_type": AnyOf(&[Text("[type name](#icmp-types)"), Integer(0, 255)]),
            Implied("all query types");
        /// ICMP code to match.
        "icmp_code": Integer(0, 0), Optional;
    }

    /// A [schedule](../operating/schedules.md) is a named set of times at which rules are active. It needs `weekly`,
    /// `start` or `end`. A policy can have up to 1024 schedules.
    pub(crate) const SCHEDULE_KEYS {
        /// Name of the schedule.
        "name": Text("name"), Required;
        /// Comment on the schedule.
        "description": Text("text"), Optional;
        /// The time zone of all the schedule's times.
        "time_zone": Text(r#"name such as `"Europe/Berlin"` or `"UTC"`"#), Required;
        /// The windows in each week. Days are `mon` to `sun` or their full names, in any letter case. They can form
        /// lists and ranges, such as `mon,wed` and `fri-mon`. Times may have seconds. The end is exclusive, and may be
        /// `24:00`. A window that ends before it starts, such as `sat 22:00-02:00`, continues into the next day.
        "weekly": Texts(r#"up to 256 windows such as `"mon-fri 08:00-18:00"`"#), Implied("all week");
        /// The schedule is closed before this time.
        "start": Text(r#"local time such as `"2027-03-01 00:00"`"#), Optional;
        /// The schedule is closed from this time on.
        "end": Text(r#"local time such as `"2027-04-01 00:00"`"#), Optional;
    }

    /// Rules decide which flows may pass through the firewall. Rules are evaluated in file order, and the
    /// first matching rule applies. A flow that matches no rule is denied. A policy can have up to 65535
    /// rules.
    ///
    /// A rule with the zone `"any"` keeps its place in the file order, unlike a Junos global policy, which is
    /// evaluated last. To preserve the Junos order, `tidegate policy import` places Junos global policies
    /// after the other rules.
    ///
    /// - `tcp_rst`, `tcp_checks`, `sync`, `setup_ack`, `critical` and `keep_sessions` are valid only with `action = "permit"`.
    /// `limit` has no effect with any other action.
    /// - You can omit the brackets around a list with one element, as in `source = "any"`.
    pub(crate) const RULE_KEYS {
        /// Name of the rule. Two rules with the same `from` and `to` zones must have different names.
        "name": Text("name"), Required;
        /// Comment on the rule.
        "description": Text("text"), Optional;
        /// Ingress zone and egress zone to match. `"any"` matches every zone that the policy declares.
        "from": Text(r#"zone name or `"any"`"#), Required;
        /// Ingress zone and egress zone to match. `"any"` matches every zone that the policy declares.
        "to": Text(r#"zone name or `"any"`"#), Required;
        /// Addresses to match. `"any"` matches all IPv4 and IPv6 addresses, whereas `0.0.0.0/0` and `::/0`
        /// each match one address family.
        "source": Texts(r#"address sets, address lists, prefixes, addresses or `"any"`"#), Required;
        /// Addresses to match. `"any"` matches all IPv4 and IPv6 addresses, whereas `0.0.0.0/0` and `::/0`
        /// each match one address family.
        "destination": Texts(r#"address sets, address lists, prefixes, addresses or `"any"`"#), Required;
        /// [Applications](#application) to match, or destination ports such as `"tcp/8080"` and
        /// `"udp/5000-5010"`.
        "application": Texts(r#"list of up to 1024 applications, or `"any"`"#), Required;
        /// `"permit"` forwards the flow. `"deny"` drops packets silently. `"reject"` drops packets and
        /// returns a TCP RST or an ICMP error. If the rejected TCP connection is already established, both
        /// endpoints receive a RST.
        "action": Keywords(&["permit", "deny", "reject"]), Required;
        /// [Idle timeout](#which-idle-timeout-a-session-gets) of the rule's sessions, in seconds.
        "session_ttl": AnyOf(&[Integer(1, TIMEOUT_S_MAX), Keywords(&["never"])]), Optional;
        /// If `true`, the node writes a [log record](../operating/logs.md#session-logs) at the start and end
        /// of each permitted session. If the rule denies or rejects a flow, the node logs the flow's first
        /// packet.
        "log": Boolean, Literal("false");
        /// If `true`, both endpoints of this rule's TCP connections get a RST when the session times out or is
        /// cleared, and when `syn_check` drops a later packet. See
        /// [Idle connections](../operating/idle-connections.md#reset-both-ends).
        "tcp_rst": Boolean, Literal("false");
        /// If `false`, any TCP segment may start a session of this rule, and sequence numbers are not
        /// checked. Use it where one direction bypasses the firewall. A denied or cleared connection that this
        /// rule would readmit in reverse is reset. It can still continue if both hosts miss or ignore the resets, or
        /// if its session was lost in another way, such as a timeout. Keep the rule narrow, and use
        /// `tidegate block` to cut off a host.
        "tcp_checks": Boolean, Literal("true");
        /// If `true`, the rule's sessions are replicated to the other nodes. If `false`, they are not.
        "sync": Boolean, Implied("follows `replication.protocols`");
        /// How many peers must acknowledge a new session of this rule before the node forwards its first
        /// packet. Overrides [`replication.setup_ack`](#replication).
        "setup_ack": Keywords(&["none", "one", "all"]), Implied("follows `replication.setup_ack`");
        /// If `true`, the rule's sessions may use the [reserved part of the session table](#limits), so they
        /// can still start when a nearly full table refuses other sessions.
        "critical": Boolean, Literal("false");
        /// Limit for the rule's flows, which replaces the zone's limit. `"none"` exempts the flows from named
        /// limits, but not from fair share or other settings in [`[limits]`](#limits).
        "limit": Text(r#"name of a `[[limit]]`, or `"none"`"#),
            Implied("the limit of the ingress zone");
        /// If `true`, the rule matches only flows that were sent to a public address and translated by
        /// [NAT](../operating/nat.md). The rule does not match if the client connects directly to the
        /// server's real address.
        "translated": Boolean, Literal("false");
        /// The rule is active only while one of these [schedules](#schedule) is open. At other times, it is skipped.
        "schedule": Texts("up to 64 schedule names"), Implied("always active");
        /// The rule is skipped from this time on.
        "expires": Text(r#"time with an offset, such as `"2027-03-15T18:00:00+01:00"`"#), Optional;
        /// The rule's sessions that [continue](../operating/schedules.md#running-connections) when its schedule closes
        /// or it expires.
        "keep_sessions": Keywords(&["all", "tcp", "none"]), Literal(r#""none""#);
        /// If `false`, the rule is disabled and matches no traffic.
        "enabled": Boolean, Literal("true");
    }
}
