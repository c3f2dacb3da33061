//! The policy keys for NAT.

use super::PORT_RANGE;
use super::PROTOCOL;
use crate::keys::ValueType::*;

crate::table_keys! {
    /// A NAT pool is a set of public IPv4 addresses for [`[[source_nat]]`](#source_nat) and
    /// [`[[nat64]]`](#nat64). A policy can have up to 256 pools, with up to 65536 addresses in total.
    pub(crate) const NAT_POOL_KEYS {
        /// Name of the pool. The names `keep`, `group` and `interface` are reserved.
        "name": Text("name"), Required;
        /// Comment on the pool.
        "description": Text("text"), Optional;
        /// Public addresses of the pool. Every address in a prefix is used, including the first and the last.
        "addresses": Texts("address, prefix, or a list of them"), Required;
        /// Enables [full-cone NAT](../operating/nat.md). Once an inside host has been mapped to a public
        /// address and port, any remote host can reach it there, if the rules permit the traffic. The inside
        /// host does not need to contact the remote host first.
        "full_cone": Boolean, Literal("false");
    }

    /// A `[[source_nat]]` entry [translates the source address](../operating/nat.md) of matching IPv4 flows.
    /// Entries are evaluated in file order, and the first match applies. A flow that matches no entry keeps
    /// its source address. A policy can have up to 256 entries.
    pub(crate) const SOURCE_NAT_KEYS {
        /// Name of the entry.
        "name": Text("name"), Required;
        /// Comment on the entry.
        "description": Text("text"), Optional;
        /// Ingress zone and egress zone to match.
        "from": Text(r#"zone name or `"any"`"#), Literal(r#""any""#);
        /// Ingress zone and egress zone to match.
        "to": Text(r#"zone name or `"any"`"#), Literal(r#""any""#);
        /// Source and destination to match. Use the hosts' real addresses, not their public NAT addresses,
        /// because destination NAT has already been applied.
        "source": Texts(r#"address sets, prefixes, addresses or `"any"`"#), Literal(r#""any""#);
        /// Source and destination to match. Use the hosts' real addresses, not their public NAT addresses,
        /// because destination NAT has already been applied.
        "destination": Texts(r#"address sets, prefixes, addresses or `"any"`"#),
            Literal(r#""any""#);
        /// The new source address. `"group"` uses a virtual address on the egress interface, preferably one
        /// in the next hop's subnet. `"interface"` uses the address that Linux would choose for the next hop
        /// (masquerading), and needs a standalone node. `"keep"` prevents later entries from translating the
        /// traffic.
        "address": Text(r#"`"group"`, `"interface"`, a pool name or `"keep"`"#), Required;
    }

    /// A `[[nat64]]` entry lets [IPv6 clients reach IPv4 servers](../operating/ipv6-only.md). Entries are
    /// evaluated in file order, and the first match applies. A flow to a prefix that matches no entry is refused.
    /// A policy can have up to 256 entries, with up to four different prefixes.
    pub(crate) const NAT64_KEYS {
        /// Name of the entry.
        "name": Text("name"), Required;
        /// Comment on the entry.
        "description": Text("text"), Optional;
        /// Zone of the clients.
        "from": Text(r#"zone name or `"any"`"#), Required;
        /// Zone of the servers, which the IPv4 route determines.
        "to": Text(r#"zone name or `"any"`"#), Literal(r#""any""#);
        /// IPv6 addresses of the clients.
        "source": Texts(r#"address sets, prefixes, addresses or `"any"`"#), Literal(r#""any""#);
        /// IPv4 addresses of the servers. Use their real addresses, because destination NAT has already been
        /// applied.
        "destination": Texts(r#"address sets, prefixes, addresses or `"any"`"#),
            Literal(r#""any""#);
        /// Clients reach an IPv4 address by putting this prefix in front of it. It must be a /96. The default
        /// does not reach private addresses or 100.64.0.0/10.
        "prefix": Text("IPv6 prefix"), Literal(r#""64:ff9b::/96""#);
        /// The clients' public IPv4 address, as in [`[[source_nat]]`](#source_nat). A pool must not have
        /// `full_cone`.
        "address": Text(r#"`"group"`, `"interface"` or a pool name"#), Literal(r#""group""#);
    }

    /// A `[[destination_nat]]` entry [forwards IPv4 traffic for a public address](../operating/nat.md) to an
    /// internal server. Entries are evaluated in file order, and the first match applies. Destination NAT
    /// takes place before the route lookup and before the rules are evaluated. A policy can have up to 256
    /// entries.
    pub(crate) const DESTINATION_NAT_KEYS {
        /// Name of the entry.
        "name": Text("name"), Required;
        /// Comment on the entry.
        "description": Text("text"), Optional;
        /// Ingress zone to match.
        "from": Text(r#"zone name or `"any"`"#), Literal(r#""any""#);
        /// Client addresses to match.
        "source": Texts(r#"address sets, prefixes, addresses or `"any"`"#), Literal(r#""any""#);
        /// Addresses that clients connect to. `"interface"` matches every address of the node itself, and is
        /// supported only on a standalone node.
        "destination": Texts(r#"address, prefix, a list of them, `"any"` or `"interface"`"#),
            Required;
        /// IP protocols to match.
        "protocol": OneOrList(&PROTOCOL), Implied("all protocols");
        /// Up to 64 ports or ranges that clients connect to. Requires `protocol` to be `tcp`, `udp` or both.
        "destination_port": OneOrList(&PORT_RANGE), Implied("all ports");
        /// Real address of the server. `"keep"` leaves the destination unchanged, and prevents later entries
        /// from translating the traffic.
        "address": Text(r#"address or `"keep"`"#), Required;
        /// Real port of the server. If `destination_port` is a range, the range is mapped to consecutive
        /// ports that start at `port`. This key cannot be combined with a list of several destination ports.
        "port": Integer(1, 65_535), Implied("the original destination port");
    }

    /// A `[[static_nat]]` entry [maps inside addresses one-to-one](../operating/nat.md) to public addresses,
    /// in both directions. For IPv6, the entry translates one prefix to another (NPTv6). Static NAT takes
    /// precedence over `[[destination_nat]]` and `[[source_nat]]`. A policy can have up to 256 entries.
    pub(crate) const STATIC_NAT_KEYS {
        /// Name of the entry.
        "name": Text("name"), Required;
        /// Comment on the entry.
        "description": Text("text"), Optional;
        /// Zone on the public side. When the inside host connects to a host in this zone, the source address
        /// is translated to the public address. Hosts in any zone can reach the inside host at its public
        /// address.
        "zone": Text("zone name"), Required;
        /// Public address or prefix. An IPv6 prefix must be /64 or shorter.
        "outside": Text("address or prefix"), Required;
        /// Real address or prefix. The prefix length must be the same as in `outside`.
        "inside": Text("address or prefix"), Required;
    }
}
