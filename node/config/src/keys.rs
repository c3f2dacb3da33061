//! The keys of `node.toml`. Run `make snapshots` after a change, to update `docs/reference/configuration.md`.

use crate::{
    DRILL_ACTIONS, FRAGMENT_CACHE_DATAGRAMS_MIN, FRAMES_PER_WORKER_RANGE, SESSION_CAPACITY_MIN, WORKERS_MAX,
};
use tidegate_policy::keys::ValueType::*;

tidegate_policy::table_keys! {
    pub const CONFIG_KEYS {
        /// The policy file, relative to the directory of `node.toml`. This key must appear above the first
        /// section. The file is the active policy of a standalone node, and becomes revision 1 at `tidegate
        /// cluster init`. A cluster member does not use it, and neither does a
        /// [former member](../operating/cluster.md#former-members). A node without a policy file denies all
        /// traffic until it receives a policy from a cluster.
        "policy": Text("path"), Implied("required without `[cluster]`");
        "node": Table(&NODE_KEYS), Optional;
        "cluster": Table(&CLUSTER_KEYS), Optional;
        "group": Table(&GROUP_KEYS), Optional;
        "gateway": Table(&GATEWAY_KEYS), Optional;
        "port": List(&Table(&PORT_KEYS)), Optional;
        "multicast": List(&Table(&MULTICAST_KEYS)), Optional;
        "workers": Table(&WORKERS_KEYS), Optional;
        "table": Table(&SESSION_TABLE_KEYS), Optional;
        "frames": Table(&FRAMES_KEYS), Optional;
        "fragments": Table(&FRAGMENTS_KEYS), Optional;
        "express": Table(&FASTPATH_KEYS), Optional;
        "control": Table(&CONTROL_KEYS), Optional;
        "metrics": Table(&METRICS_KEYS), Optional;
        "log": Table(&LOG_KEYS), Optional;
        "drill": Table(&DRILL_KEYS), Optional;
        "ready": Table(&READY_KEYS), Optional;
    }

    /// `[cluster]` sets a cluster member's state directory and listening addresses. Adding a `[cluster]`
    /// section does not by itself make the node a cluster member. To create or join a cluster, run [`tidegate
    /// cluster init` or `tidegate cluster join`](../operating/cluster.md#form-a-cluster).
    pub(crate) const CLUSTER_KEYS {
        /// Directory for the member's identity, keys, certificates and Raft store (its copy of the cluster
        /// state). The directory must persist across reboots.
        "directory": Text("absolute path"), Literal(r#""/var/lib/tidegate""#);
        /// UDP addresses on which the node listens for other members. The default port is 7400. See also
        /// [Change an address](../operating/cluster.md#change-an-address).
        "listen": Texts("1 to 8 IP addresses, each with an optional port"),
            Implied("the addresses given to `cluster init` or `cluster join`");
    }

    /// If you change the socket path, pass the new path to every command with `tidegate --control PATH`, or
    /// set the environment variable `TIDEGATE_CONTROL`.
    pub(crate) const CONTROL_KEYS {
        /// Unix socket through which the `tidegate` command talks to the daemon. The socket has mode 0600, so
        /// only root and the daemon's own user can connect.
        "socket": Text("absolute path of up to 103 bytes"), Literal(r#""/run/tidegate/control.sock""#);
        /// Members of this Unix group may run read-only commands. With this key, the socket has mode 0666,
        /// and the daemon itself checks whether each connecting user is allowed.
        "read_group": Text("group name from `/etc/group`"), Optional;
    }

    /// `[drill]` controls which faults a [drill](../operating/drills.md) may inject on this cluster member.
    /// The section is also valid on a witness.
    pub(crate) const DRILL_KEYS {
        /// Faults that drills may inject on this member. `exit` kills the daemon, and `freeze` pauses it.
        /// `cut`, `loss` and `delay` disrupt cluster traffic. `step-down` gives up the Raft leadership, and
        /// `fill` fills the session table. `[]` permits none.
        "allow": OneOrList(&Keywords(&DRILL_ACTIONS)), Literal(r#"["switchover"]"#);
    }

    /// `[express]` controls the [fast path](../internals/fast-path.md). The fast path runs in the kernel,
    /// and forwards the packets of established sessions about twice as fast as a worker thread. The fast path
    /// also handles the last part of the TCP handshake, and the packets that close a connection. Worker
    /// threads also transmit [batches of small frames](../internals/packet-path.md#small-frames) faster on
    /// interfaces that use the fast path.
    ///
    /// The fast path does not change how the policy, timeouts, counters and logs work. However, when a TCP
    /// connection on the fast path is established or closed, replication of that change can take up to 10 ms
    /// longer. The fast path needs `table.capacity` × 160 bytes of memory, up to a maximum of 160 MiB.
    ///
    /// `tidegate status` and `tidegate port list -o wide` show which interfaces use the fast path, and why
    /// the others do not.
    ///
    /// Every interface in [TC mode](../operating/interfaces.md#native-xdp-and-tc-mode) has the fast path. Native XDP
    /// needs a [driver](drivers.md) or a veth peer that accepts redirected frames. If an interface has rejected such
    /// frames, restart the daemon after the fix.
    pub(crate) const FASTPATH_KEYS {
        /// `"auto"` uses the fast path between all interfaces that support it. Kernels before Linux 6.3
        /// cannot report this support, and veth interfaces use TC mode there by default. `"on"` declares that
        /// their peers have GRO, which a veth with `hook = "xdp"` needs there for the fast path. `"off"` sends every
        /// packet through a worker.
        "mode": Keywords(&["auto", "on", "off"]), Literal(r#""auto""#);
    }

    pub(crate) const FRAGMENTS_KEYS {
        /// Maximum number of datagrams that can be waiting for missing fragments at the same time. Each entry
        /// needs 2.2 KiB, which is allocated at startup. When all entries are in use, the oldest datagram is
        /// dropped.
        "datagrams": Integer(FRAGMENT_CACHE_DATAGRAMS_MIN, 262_144), Literal("4096");
        /// How long the node waits for the remaining fragments of a datagram. The timer starts when the first
        /// fragment arrives.
        "timeout_ms": Integer(100, 60_000), Literal("5000");
    }

    /// `[frames]` sets the number and size of the packet buffers.
    ///
    /// Half of the packet buffers are used for receiving. The receive buffers are divided evenly among the
    /// queues of all configured interfaces, with a minimum of 16 per queue. If too few buffers are left for a
    /// queue, it gets none, and the node reports itself as degraded.
    pub(crate) const FRAMES_KEYS {
        /// Number of packet buffers per worker. The total for all workers must not exceed 4194304.
        "per_worker": Integer(*FRAMES_PER_WORKER_RANGE.start(), *FRAMES_PER_WORKER_RANGE.end()),
            Implied("1024 + (4096 × the number of interface queues that the worker serves), up to 65536");
        /// Size of each packet buffer. One buffer holds a packet of up to 1774 or 3822 bytes. [Jumbo
        /// frames](../operating/interfaces.md#jumbo-frames) use several buffers.
        "size_bytes": AnyOf(&[Integer(2048, 2048), Integer(4096, 4096)]),
            Implied("2048, or 4096 with `zero_copy`");
        /// If `true`, the node uses [zero-copy sockets](drivers.md#zero-copy) on interfaces that support
        /// them. **If the daemon stalls, even the node's own traffic on these interfaces, such as SSH, can
        /// stop, because all frames are received into the daemon's buffers.** Zero-copy cannot be combined
        /// with `size_bytes = 2048`.
        "zero_copy": Boolean, Literal("false");
    }

    /// `[gateway]` names the files that contain the secrets for the [tunnel
    /// gateway](../operating/tunnel-gateway.md) and for [WireGuard](../operating/wireguard.md). Each file
    /// must have mode 0600, and all nodes must have the same keys.
    pub(crate) const GATEWAY_KEYS {
        /// PEM file with the private key for the tunnel gateway's [certificate](policy.md#gateway).
        "key": Text("absolute path"), Implied("required unless `wireguard_key` is set");
        /// File with the shared secret for the [RADIUS servers](policy.md#radius). The secret must be on the
        /// first line.
        "radius_secret": Text("absolute path"), Optional;
        /// File with the WireGuard private key in Base64.
        "wireguard_key": Text("absolute path"), Optional;
    }

    pub(crate) const GROUP_KEYS {
        "notify": Table(&NOTIFY_KEYS), Optional;
    }

    /// `[group.notify]` defines a [notify command](../operating/failover.md#notify-commands). The
    /// command runs whenever this node becomes active for a redundancy group, and whenever it stops being
    /// active. The redundancy groups themselves are defined in the [policy](policy.md#group).
    pub(crate) const NOTIFY_KEYS {
        /// Absolute path of the program, followed by its arguments. The program runs directly, without a
        /// shell.
        "command": List(&Text("strings")), Required;
        /// Time in seconds after which the command is killed.
        "timeout_s": Integer(1, 600), Literal("30");
        /// If `true`, a group moves away when the command keeps failing on its active node.
        "monitor": Boolean, Literal("false");
    }

    pub(crate) const LOG_KEYS {
        /// Lowest severity that the daemon logs to stderr.
        "level": Keywords(&["error", "warn", "info", "debug", "trace"]), Literal(r#""info""#);
        /// Writes each event as one line of text or as one JSON object.
        "format": Keywords(&["text", "json"]), Literal(r#""text""#);
        /// Maximum number of [session log records](../operating/logs.md#session-logs) per second on stderr.
        "rate_per_s": Integer(0, 100_000), Literal("200");
        "syslog": List(&Table(&SYSLOG_KEYS)), Optional;
        "ipfix": List(&Table(&IPFIX_KEYS)), Optional;
    }

    /// Each `[[log.ipfix]]` entry [exports flow records](../operating/logs.md#ipfix-export) to an IPFIX
    /// collector. A node can have up to 4 collectors.
    pub(crate) const IPFIX_KEYS {
        /// UDP address of the collector. Host names are not supported.
        "collector": Text("IP address with a port"), Required;
        /// Selects which sessions are exported. `"logged"` exports only the sessions of rules with `log =
        /// true`.
        "sessions": Keywords(&["all", "logged"]), Literal(r#""all""#);
        /// Maximum number of session events exported to this collector per second.
        "rate_per_s": Integer(1, 300_000), Literal("20000");
        /// Interval in seconds at which the IPFIX templates are resent.
        "template_interval_s": Integer(1, 3600), Literal("30");
        /// Observation domain ID in each message. If all nodes reach the collector from the same source
        /// address, give each node a different ID so that the collector can tell them apart.
        "observation_domain": Integer(0, u32::MAX), Literal("1");
    }

    /// Each `[[log.syslog]]` entry sends a copy of the session log records to a syslog server. A node can
    /// send to up to 8 syslog servers.
    pub(crate) const SYSLOG_KEYS {
        /// Address of the syslog server. Host names are not supported.
        "server": Text("IP address with a port"), Required;
        /// With `"udp"`, records are lost silently while the server is down, and still count as sent. `"tcp"`
        /// uses octet counting (RFC 6587), and resends the records that the server missed. `"tls"` adds TLS
        /// 1.2 or 1.3 (RFC 5425), and rereads the `ca`, `certificate` and `key` files for each connection.
        "transport": Keywords(&["udp", "tcp", "tls"]), Literal(r#""udp""#);
        /// Syslog facility of the records.
        "facility": Keywords(&[
            "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv",
            "ftp", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
        ]), Literal(r#""local0""#);
        /// Maximum number of records per second to this server. Further records
        /// [wait in a queue](../operating/logs.md#rate-limits-and-lost-records).
        "rate_per_s": Integer(1, 100_000), Literal("1000");
        /// IANA private enterprise number, which appears in each record's structured data ID as
        /// `tidegate@NUMBER`. The default number is reserved for documentation (RFC 5612). If your
        /// organisation has its own number, use that instead.
        "enterprise_number": Integer(1, u32::MAX), Literal("32473");
        /// For TLS, the subject alternative name that the server's certificate must contain.
        "server_name": Text("host name"), Implied("the IP address in `server`");
        /// For TLS, a PEM file with the certificate of the CA that signed the server's certificate.
        "ca": Text("absolute path"), Implied("the system's trusted CAs");
        /// For TLS, the node's client certificate and private key, if the server requires client
        /// authentication.
        "certificate": Text("absolute path"), Optional;
        /// For TLS, the node's client certificate and private key, if the server requires client
        /// authentication.
        "key": Text("absolute path"), Optional;
    }

    /// `[metrics]` enables an HTTP listener for [Prometheus metrics](metrics.md) (`/metrics`), the [health
    /// endpoints](../operating/monitoring.md#health-endpoints) (`/livez` and `/readyz`) and the [status
    /// page](../operating/monitoring.md#status-page). Without this section, `/metrics`, `/livez` and
    /// `/readyz` are available only on the control socket.
    pub(crate) const METRICS_KEYS {
        /// Address of the HTTP listener.
        "listen": Text("IP address with a port"), Required;
        /// If `true`, the status page also shows user names, host addresses and the author of each change.
        "show_names": Boolean, Literal("false");
    }

    /// Each `[[multicast]]` entry is a static multicast route for one group, or for one combination of source
    /// and group. The [Session behaviour](session-behaviour.md) page describes how multicast packets are
    /// forwarded.
    ///
    /// - An entry with a matching `source` takes precedence over an entry without `source`.
    /// - The node also uses the kernel's multicast routes (`ip mroute`), such as those from a multicast
    /// routing daemon. A `[[multicast]]` entry takes precedence over kernel routes. The entry wins even if it
    /// has no `source` and the kernel route is source-specific.
    /// - In a cluster, configure the same entries on every node.
    pub(crate) const MULTICAST_KEYS {
        /// Address of the sender.
        "source": Text("host address"), Implied("any source");
        /// Multicast group address.
        "group": Text("`224.0.1.0` to `239.255.255.255`, or an IPv6 group with a scope wider than link-local"),
            Required;
        /// Port on which the group's packets arrive.
        "in": Text("port name"), Required;
        /// Ports to which the packets are copied, if the policy permits it. The list must not include the
        /// `in` port.
        "out": Texts("list of port names"), Required;
    }

    /// A witness forwards no traffic, so its configuration must not contain `policy`, `[[port]]`,
    /// `[[multicast]]`, `[group.notify]`, `[gateway]`, `[workers]`, `[table]`, `[frames]`, `[fragments]`,
    /// `[express]`, `[ready]` or `[[log.ipfix]]`.
    pub(crate) const NODE_KEYS {
        /// Name of the node.
        "name": Text("1 to 63 letters, digits, `-` and `_`"), Implied("the host name, without its domain");
        /// Node ID, which is part of every session ID. This key applies only to a standalone node, because a
        /// cluster assigns IDs to its members.
        "id": Integer(1, 65_535), Literal("1");
        /// A `"node"` forwards traffic and votes in the cluster. A `"witness"` only votes.
        "role": Keywords(&["node", "witness"]), Literal(r#""node""#);
    }

    /// Each `[[port]]` entry places one network interface under the firewall's control and assigns it to a
    /// zone. A node can have up to 64 ports. As soon as the daemon starts, traffic is forwarded through these
    /// interfaces only if a policy rule permits it. Traffic to the node itself, such as SSH and ping, still
    /// reaches the kernel if the zone's [`services`](policy.md#zone) setting allows it.
    ///
    /// Set exactly one of `interface`, `address` and `prefix`. Selecting by address or prefix is useful if
    /// interface names can change after a reboot.
    pub(crate) const PORT_KEYS {
        /// Name of the port, as shown in command output, metrics and sessions.
        "name": Text("1 to 63 letters, digits, `-` and `_`"), Required;
        /// Zone that the port belongs to. The policy must declare this zone.
        "zone": Text("zone name"), Required;
        /// Selects the interface by name. You can also name a [VLAN interface](../operating/interfaces.md#vlans), such
        /// as `eth1.100`.
        "interface": Text("interface name, as shown by `ip link`"), Optional;
        /// Selects the interface that has this address.
        "address": Text("IP address"), Optional;
        /// Selects the interface that has an address within this prefix.
        "prefix": Text("IP prefix"), Optional;
        /// A container or VM on the same machine sends incomplete checksums if it uses checksum offload. With
        /// `"auto"` or `true`, which are equivalent, the node completes these checksums. With `false`, the
        /// node drops these packets and counts them as `l4_checksum`. In TC mode, the kernel completes the
        /// checksums that it knows to be incomplete, so those packets always pass. There, `false` protects against
        /// [untrusted guests](../operating/security.md#untrusted-containers-and-virtual-machines).
        "partial_checksums": AnyOf(&[Keywords(&["auto"]), Boolean]), Literal(r#""auto""#);
        /// Forces [native XDP or TC mode](../operating/interfaces.md#native-xdp-and-tc-mode). With `"xdp"`, the port
        /// stays closed while native XDP is refused or unsafe, except for a veth on a
        /// [hardened kernel](../operating/interfaces.md#native-xdp-on-a-veth). On an interface that
        /// [hides VLAN tags](../operating/interfaces.md#interfaces-that-hide-vlan-tags), `"xdp"` puts the frames of
        /// every VLAN into this port's zone.
        "hook": Keywords(&["auto", "xdp", "tc"]), Literal(r#""auto""#);
        /// If `true`, IPv6 [router advertisements](../operating/security.md#router-advertisements) reach the node, so
        /// any host on this network can change its routes.
        "accept_ra": Boolean, Implied("`false`, unless the port used them before an upgrade");
    }

    /// `[ready]` makes the daemon maintain a *ready file*. The daemon removes the file whenever the node is
    /// not ready for traffic. The `tidegate-routes` service watches the file, and calls your script to
    /// announce or withdraw the node's routes, so that [routers](../operating/bgp.md) avoid a node that
    /// is not ready.
    pub(crate) const READY_KEYS {
        /// Path of the ready file. The daemon rewrites the file every second, so use a memory-backed path
        /// such as `/run/tidegate/ready`. If an unrelated file exists at this path, the daemon leaves it
        /// alone, and `tidegate status` reports the conflict.
        "file": Text("absolute path"), Required;
        /// At shutdown, the daemon removes the ready file and then keeps forwarding for this many seconds, so
        /// that routers have time to move traffic away.
        "linger_s": Integer(0, 60), Literal("3");
    }

    /// The daemon allocates the session table at startup, with about 220 bytes per session. In a cluster,
    /// each session needs about 90 bytes more, plus 28 bytes for each peer node.
    ///
    /// Fair share needs 4 bytes per session, rounded up to a power of two between 256 KiB and 8 MiB. Further
    /// tables are allocated when a policy first needs them. Any `[[limit]]` or `limits.sessions_per_source`
    /// needs 8 MiB, or 16 MiB if `capacity` is above 524288. `new_per_source` and `syn_flood` need 2 MiB
    /// each.
    pub(crate) const SESSION_TABLE_KEYS {
        /// Maximum number of sessions on this node, including replicas of other nodes' sessions.
        "capacity": Integer(SESSION_CAPACITY_MIN, 50_000_000), Literal("262144");
    }

    /// `keep_awake` reduces latency only on machines whose CPUs wake up slowly. To find out whether
    /// `keep_awake` helps, compare the round-trip time with it on and off (see the
    /// [benchmarks](../internals/benchmarks.md#forwarding)). `keep_awake` uses more power, and consumes CPU
    /// time that a cloud provider may charge for. Other programs take precedence over `keep_awake`, because
    /// its background task runs at the lowest scheduling priority.
    pub(crate) const WORKERS_KEYS {
        /// Number of worker threads. [`"auto"`](../operating/install.md#choose-the-number-of-workers) uses three quarters of the available
        /// CPUs, or all CPUs in `cpus`. Each worker handles one shard (part) of the session table, and one
        /// queue on every interface.
        "count": AnyOf(&[Integer(1, WORKERS_MAX as u32), Keywords(&["auto"])]), Literal("1");
        /// CPUs to which the workers are pinned, one for each worker.
        "cpus": List(&Integer(0, 1023)), Implied("no pinning");
        /// An idle worker busy-polls for packets for this many microseconds before it sleeps.
        "spin_us": Integer(0, 1_000_000), Literal("50");
        /// If `true`, a CPU is kept out of its idle states for 10 ms after it receives a packet, to reduce
        /// latency.
        "keep_awake": Boolean, Literal("false");
    }
}
