//! The nftables rules inside a service namespace.

use ipnet::IpNet;
use std::net::IpAddr;

const CLAMP_MSS: &str = "tcp flags syn / syn,rst tcp option maxseg size set rt mtu";

/// Keeps cleartext off the outer link, and makes all decrypted traffic cross the inner link, where the policy applies.
pub(super) fn vpn_rules(remote: &[IpNet]) -> String {
    let keep_inside = |network: &IpNet| {
        let family = if network.addr().is_ipv6() { "ip6" } else { "ip" };
        format!("oifname outer {family} daddr {network} rt ipsec missing drop\n")
    };
    let own_cleartext: String = remote.iter().map(keep_inside).collect();
    format!(
        "table inet tidegate_namespace {{
            chain forward {{
                type filter hook forward priority filter; policy drop
                iifname outer meta ipsec missing drop
                oifname outer rt ipsec missing drop
                {CLAMP_MSS}
                iifname inner oifname != inner accept
                iifname != inner oifname inner accept
            }}
            chain input {{
                type filter hook input priority filter; policy drop
                iifname {{ lo, inner }} accept
                iifname outer meta ipsec missing accept
            }}
            chain output {{
                type filter hook output priority filter
                {own_cleartext}
            }}
        }}"
    )
}

/// Maps the provider's address to `virtual_address`, in both directions and with unchanged ports. The other node can
/// therefore pick a connection up from any packet.
pub(super) fn uplink_rules(virtual_address: IpAddr) -> String {
    format!(
        "table inet tidegate_namespace {{
            chain prerouting {{
                type nat hook prerouting priority dstnat
                udp sport 67 udp dport 68 accept
                iifname != inner fib daddr . iif type local dnat ip to {virtual_address}
            }}
            chain forward {{
                type filter hook forward priority filter; policy drop
                ct state invalid drop
                {CLAMP_MSS}
                iifname inner oifname != inner accept
                oifname inner ct status snat,dnat accept
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                iifname inner masquerade
            }}
            chain input {{
                type filter hook input priority filter; policy drop
                iifname lo accept
                ct state established,related accept
                udp sport 67 udp dport 68 accept
                icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, nd-router-advert }} accept
            }}
        }}"
    )
}

/// Counts the packets that an uplink delivers for established flows. Scans and the provider's ICMP errors do not count.
pub(super) const REPLY_COUNTER: &str = "table inet tidegate_replies
    delete table inet tidegate_replies
    table inet tidegate_replies {
        counter replies {}
        chain forward {
            type filter hook forward priority filter + 1
            oifname inner ct state established counter name replies
        }
    }";
