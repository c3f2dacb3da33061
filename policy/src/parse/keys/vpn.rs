//! The policy keys for the tunnel gateway and WireGuard.

use crate::keys::ValueType::*;
use tidegate_rules::PEER_MTU_MAX;
use tidegate_rules::TUNNEL_MTU;

crate::table_keys! {
    /// `[gateway]` enables the [tunnel gateway](../operating/tunnel-gateway.md), which provides IP tunnels
    /// over HTTP/3 to apps and devices. The tunnel gateway runs on the active node of a redundancy group.
    ///
    /// A policy with `[gateway]` must also contain:
    ///
    /// - A [zone](#zone) named `tunnel`. Clients belong to this zone, so rules with `from = "tunnel"` control
    /// their access.
    /// - At least one [`[[auth_group]]`](#auth_group).
    /// - A virtual address on the `inside` interface for each address family (IPv4, IPv6) that clients use.
    /// The virtual address on `inside` must not be link-local.
    pub(crate) const GATEWAY_KEYS {
        /// `id` of the redundancy group whose virtual addresses clients connect to.
        "group": Integer(1, 255), Required;
        /// UDP port on which the tunnel gateway listens.
        "port": Integer(1, 65_535), Literal("443");
        /// Only the active node has the tunnels. When a standby node receives a packet for a tunnel client,
        /// it forwards the packet over this interface to the group's virtual address, and so to the active
        /// node.
        "inside": Text("port name from the group's `addresses`"),
            Implied("required if the group uses several ports");
        /// Certificate chain that the gateway presents to clients. Put the gateway's certificate first,
        /// followed by any intermediate certificates. The value is rejected if it contains a private key.
        "certificate": Text("PEM text of up to 64 KiB"), Required;
    }

    /// An authentication group defines the address pool, access rights and timeouts for a set of tunnel
    /// gateway users. A policy can have up to 256 authentication groups.
    ///
    /// Each authentication group needs `targets` or `full_tunnel`. The group also needs at least one way to
    /// authenticate users: a `ca`, a `[[user]]` in the group, or a `[[radius]]` server in the policy.
    pub(crate) const AUTH_GROUP_KEYS {
        /// Name of the authentication group.
        "name": Text("name"), Required;
        /// CA certificate. Every client with a certificate from this CA belongs to the group. Two groups
        /// cannot use the same CA.
        "ca": Text("PEM text of up to 64 KiB"), Optional;
        /// Addresses to assign to clients. A pool must not overlap another pool in the policy or contain a
        /// virtual address.
        "pool": Texts("1 to 8 prefixes: /8 to /30 for IPv4, /48 to /120 for IPv6"), Required;
        /// Destinations that clients can reach through a per-app tunnel (a tunnel for a single app). The
        /// rules must also permit the traffic. The limit is 1024 prefixes, including the prefixes in address
        /// sets.
        "targets": Texts(r#"prefixes, address set names or `"any"`"#), Optional;
        /// If `true`, clients may open a tunnel for the whole device. A full tunnel can reach every
        /// destination that the rules permit.
        "full_tunnel": Boolean, Literal("false");
        /// Dead peer detection timeout. A tunnel is closed when nothing has been received from the client for
        /// this many seconds.
        "dpd": Integer(10, 3600), Literal("60");
        /// A client becomes dormant (idle, but still logged in) when its tunnels have carried no traffic for
        /// this many seconds. 0 disables this timer.
        "inactivity": Integer(0, 604_800), Literal("300");
        /// A client must authenticate again after it has been dormant for this many seconds. A client is
        /// dormant when it has no tunnel, or after `inactivity` seconds without traffic.
        "dormant_timeout": Integer(60, 604_800), Literal("3600");
        /// Time in **minutes** after which a client must authenticate again, even if the client is active. 0
        /// means no limit.
        "max_duration": Integer(0, 43_200), Literal("720");
        /// If `true`, the gateway gives each app a single-use token. The app can reconnect with the token,
        /// for example after a failover, instead of a password or certificate.
        "reconnect_enable": Boolean, Literal("true");
        /// [Certificate revocation lists](../operating/tunnel-gateway.md) of the CA and its intermediate CAs.
        "crl": Text("PEM text"), Optional;
        /// DNS servers for clients that request DNS settings. Clients can reach these servers only if
        /// `targets` and the rules permit it.
        "dns": Texts("up to 3 addresses"), Optional;
        /// Clients use the `dns` servers to resolve names in these domains. The domains also serve as the
        /// search list for unqualified names.
        "search": Texts("up to 6 domains"), Optional;
    }

    /// A `[[user]]` entry defines a local user who logs in to the tunnel gateway with a password. A policy
    /// can have up to 16384 users.
    pub(crate) const USER_KEYS {
        /// Unique login name, such as an email address.
        "name": Text("1 to 63 bytes of printable characters other than `:`"), Required;
        /// Password hash from `tidegate gateway hash-password`. The hash parameters must not exceed `m=65536`
        /// (64 MiB of memory), `t=5` and `p=4`.
        "password": Text("Argon2id hash"), Required;
        /// Authentication group that the user belongs to.
        "group": Text("name of an `[[auth_group]]`"), Required;
        /// Static tunnel address of the user. The address must be in the group's `pool`.
        "address": Texts("up to one IPv4 and one IPv6 address"), Implied("assigned dynamically");
    }

    /// RADIUS servers authenticate tunnel gateway users who have no `[[user]]` entry. The gateway queries the
    /// servers in file order. A policy can have up to 4 servers. The [tunnel gateway
    /// guide](../operating/tunnel-gateway.md) describes the attributes that a server must return.
    ///
    /// Every node needs the shared secret, which is set with `radius_secret` in the [node
    /// configuration](configuration.md#gateway).
    pub(crate) const RADIUS_KEYS {
        /// Address of the RADIUS server. The default port is 1812.
        "server": Text("IP address or `ADDRESS:PORT`"), Required;
        /// Authentication group to use if the server's reply does not name one.
        "group": Text("name of an `[[auth_group]]`"), Optional;
        /// Time in seconds before a request is retransmitted.
        "timeout": Integer(1, 10), Literal("3");
        /// Number of times that the gateway sends a request to this server before it tries the next server.
        /// The gateway still accepts a late reply for up to 60 seconds.
        "tries": Integer(1, 3), Literal("2");
    }

    /// `[wireguard]` enables [WireGuard](../operating/wireguard.md) on the active node of a redundancy group.
    ///
    /// A policy with `[wireguard]` must contain a [zone](#zone) named `tunnel`. The redundancy group needs a
    /// virtual address on the `inside` interface for each address family (IPv4, IPv6) that `pool` or any peer
    /// uses.
    ///
    /// If the policy contains both `[wireguard]` and [`[gateway]`](#gateway), their `group` and `inside`
    /// values must match. `[wireguard]` and `[gateway]` must use different UDP ports (`port`).
    pub(crate) const WIREGUARD_KEYS {
        /// `id` of the redundancy group whose virtual addresses peers connect to.
        "group": Integer(1, 255), Required;
        /// UDP port on which WireGuard listens.
        "port": Integer(1, 65_535), Literal("51820");
        /// Interface over which a standby forwards packets for the peers to the active node.
        "inside": Text("port name from the group's `addresses`"),
            Implied("required if the group uses several ports");
        /// The gateway's public key. It must match the private key in each node's
        /// [`wireguard_key`](configuration.md#gateway) file.
        "public_key": Text("Base64 key"), Required;
        /// Prefixes from which `tidegate gateway add-peer` assigns addresses. The whole pool is routed to the
        /// tunnels, including unassigned addresses.
        "pool": Texts("up to 8 prefixes"), Optional;
        /// Size in bytes of the largest packet that can enter a tunnel.
        "mtu": Integer(TUNNEL_MTU as u32, PEER_MTU_MAX as u32), Literal("1280");
        /// Value of `Endpoint` in the files that `tidegate gateway add-peer` generates. The default is the
        /// group's virtual address outside the `inside` interface. Among several, it is the one on the
        /// interface with the default route, preferably IPv4. If that is ambiguous, `add-peer` fails.
        "endpoint": Text("host name or address, with an optional port"),
            Implied("a virtual address");
        /// Destinations that peers route into the tunnel. `tidegate gateway add-peer` writes them as
        /// `AllowedIPs` in the peer's configuration file.
        "routes": Texts("up to 64 prefixes"), Implied("all destinations");
        /// Value of `DNS` in the generated peer configuration files. Files for site-to-site peers have no
        /// `DNS` line.
        "dns": Texts("up to 3 addresses"), Optional;
        "peer": List(&Table(&PEER_KEYS)), Optional;
    }

    /// A `[[wireguard.peer]]` entry defines a remote device or site. A policy can have up to 16384 peers,
    /// with up to 65536 `allowed` prefixes in total.
    pub(crate) const PEER_KEYS {
        /// Name of the peer.
        "name": Text("name"), Required;
        /// Comment on the peer.
        "description": Text("text"), Optional;
        /// Public key of the peer. Each peer needs a different key.
        "public_key": Text("Base64 key"), Required;
        /// Additional symmetric key. The key is [redacted in command output](#hidden-password-hashes). A
        /// witness stores the policy too, but holds this key only in an encrypted form that it cannot read.
        "preshared_key": Text("Base64 key"), Optional;
        /// Equivalent to WireGuard's `AllowedIPs`. The peer may use source addresses in these prefixes, and
        /// traffic to these prefixes is routed to the peer. The [site-to-site
        /// guide](../operating/wireguard.md#routing-to-a-site) lists the prefixes that are rejected.
        "allowed": Texts("prefixes"), Required;
        /// Address of the peer. If the peer has not connected yet, the gateway initiates a handshake with
        /// this address. The default port is 51820.
        "endpoint": Text("host name or address, with an optional port"), Optional;
        /// Persistent keepalive interval in seconds. The gateway sends the peer at least one packet per
        /// interval. 0 disables persistent keepalives.
        "keepalive": Integer(0, 65_535), Literal("0");
        /// Zone that the peer belongs to.
        "zone": Text("zone name"), Literal(r#""tunnel""#);
        /// Tunnel MTU for this peer, in bytes.
        "mtu": Integer(TUNNEL_MTU as u32, PEER_MTU_MAX as u32), Implied("`mtu` of `[wireguard]`");
    }
}
