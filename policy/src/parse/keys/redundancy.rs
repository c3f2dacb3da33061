//! The policy keys for redundancy groups and uplinks.

use crate::keys::ValueType::*;

crate::table_keys! {
    /// A redundancy group is a set of [virtual addresses](../operating/failover.md) that fail over
    /// together.
    ///
    /// A policy can have up to 32 redundancy groups, with up to 256 virtual addresses in total.
    ///
    /// Only `tidegate policy apply`, also with `--dry-run`, can verify the port names, because it asks the
    /// nodes. If all nodes respond and none has a port, it rejects the policy; use `--yes` if you plan to add
    /// the port later. It warns if only some nodes have the port, if a node does not respond, and if a
    /// virtual address is outside the port's subnets or is a node's own address.
    pub(crate) const GROUP_KEYS {
        /// Unique number of the redundancy group.
        "id": Integer(1, 255), Required;
        /// Virtual addresses for each port (firewall interface). Write them without a prefix length. The same
        /// IPv6 link-local address may be used on several ports. Any other address may appear only once in
        /// the policy.
        "addresses": Map("port name", &Texts("addresses")), Required;
        /// The node with the highest priority is preferred as the active node. A node with priority 0 never
        /// becomes active for this group.
        "priority": Map("node name", &Integer(0, 255)), Implied("100 for each node");
        /// If `true`, a node with a higher priority takes the group back from the current active node.
        "preempt": Boolean, Literal("false");
        /// Hold-down time in seconds. A higher-priority node waits this long before it preempts the active
        /// node, and a standby before it shares hosts. A failed monitor (health check) must also pass for this long
        /// before it counts as recovered.
        "hold_s": Integer(0, 3600), Literal("10");
        /// Up to 16 additional health checks that can [trigger a
        /// failover](../operating/failover.md#failover-triggers). The interfaces named in
        /// `addresses` are always monitored.
        "monitors": List(&Table(&MONITOR_KEYS)), Optional;
        /// If `true`, the active node sends IPv6 router advertisements on each port that has a link-local
        /// virtual address. Give the LANs such an address, but not the providers' networks.
        "advertise": Boolean, Literal("false");
        /// Up to three IPv6 addresses of DNS resolvers for each port, which the router advertisements [give to the
        /// hosts](../operating/ipv6-only.md). This needs `advertise`, and a link-local virtual address on the port.
        "advertise_dns": Map("port name", &Texts("IPv6 addresses")), Optional;
        /// The ports whose hosts are [spread over the healthy nodes](../operating/active-active.md#one-gateway-address).
        /// Each needs 1 to 16 of the group's `addresses`, and only one group can balance it.
        "balance": Texts("port names"), Optional;
        /// The ports on which a [MAC address fails over](../operating/failover.md#virtual-mac-addresses) with the group.
        /// Each needs one of the group's `addresses`, and must not be in its `balance`. In a list, or with `"auto"`, the MAC
        /// address is derived from the port's name and the group's first address there. No two groups can share one.
        "virtual_mac": AnyOf(&[Texts("port names"), Map("port name", &Text("MAC address or `\"auto\"`"))]), Optional;
    }

    /// Each monitor has one of these keys, as in `monitors = [{ port = "uplink" }]`.
    pub(crate) const MONITOR_KEYS {
        /// The port's interface must have carrier and [be
        /// forwarding](drivers.md#an-interface-that-does-not-forward).
        "port": Text("port name"), Optional;
        /// This directly connected host must answer ARP or neighbour discovery.
        "neighbour": Text("address"), Optional;
        /// A route for exactly this prefix must exist, and its egress interface must have carrier.
        "route": Text("prefix"), Optional;
        /// The service in this [namespace](../operating/namespaces.md) runs on the group's active node, and
        /// must work.
        "service": Text("name of a namespace"), Optional;
    }

    /// An uplink is a provider that every node [probes and routes through](../operating/two-uplinks.md). A
    /// policy can have up to 16 uplinks.
    pub(crate) const UPLINK_KEYS {
        /// Name of the uplink.
        "name": Text("name"), Required;
        /// The `[[port]]` that leads to the provider.
        "interface": Text("port name"), Required;
        /// The provider's router.
        "gateway": Texts("up to one IPv4 and one IPv6 address"), Required;
        /// Hosts to ping through the uplink. In an address family without targets, the gateway only has to
        /// answer ARP or neighbour discovery.
        "targets": Texts("up to 8 addresses"), Optional;
        /// The working uplinks with the lowest number carry new flows.
        "priority": Integer(0, 255), Literal("1");
        /// Share of the new flows among uplinks with the same priority.
        "weight": Integer(1, 255), Literal("1");
        /// Time for which a failed uplink must work again before it returns.
        "hold_s": Integer(0, 3600), Literal("10");
        /// The sessions that stay on this uplink when one with a lower `priority` number returns, or the route in another
        /// uplink's `table` does.
        "keep_sessions": Keywords(&["all", "tcp", "none"]), Literal(r#""all""#);
        /// A routing table for your own `ip rule`. It has this uplink's default route unless another uplink is
        /// healthier, so that [chosen hosts](../operating/two-uplinks.md#chosen-hosts-on-provider-2) can fall back.
        /// The tables 252 to 255 and 7400 to 7499 are reserved.
        "table": Integer(1, u32::MAX), Optional;
        /// Comment on the uplink.
        "description": Text("text"), Optional;
    }

    /// A virtual service lets [programs on the nodes](../operating/gateway-services.md) answer at virtual addresses.
    /// A policy can have up to 1024 combinations of address, protocol and port.
    pub(crate) const VIRTUAL_SERVICE_KEYS {
        /// Name of the service.
        "name": Text("name"), Required;
        /// Virtual addresses of any group. Link-local addresses are not supported.
        "address": Texts("addresses"), Required;
        /// TCP or UDP applications without source ports. Their ports must not belong to a port forward, static NAT
        /// or a VPN gateway.
        "application": Texts("application names"), Required;
        /// The port on which the program listens. The zones' `services` must permit this port.
        "port": Integer(1, 65_535), Implied("the port that the client used");
        /// Comment on the service.
        "description": Text("text"), Optional;
    }
}
