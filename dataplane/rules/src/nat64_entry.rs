//! `[[nat64]]`: entries that let IPv6 clients reach IPv4 servers (RFC 6146), and their prefixes.

use crate::addr::Addr;
use crate::source_nat::SourceNat;
use ipnet::{IpNet, Ipv6Net};
use std::fmt;

/// Maximum number of different NAT64 prefixes in a policy.
pub const NAT64_PREFIXES_MAX: usize = 4;

/// A /96 prefix whose addresses stand for IPv4 hosts (RFC 6052).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Nat64Prefix(u128);

impl Nat64Prefix {
    pub const LEN: u8 = 96;
    /// `64:ff9b::/96`.
    pub const WELL_KNOWN: Nat64Prefix = Nat64Prefix(0x64_ff9b << 96);

    /// Returns the /96 prefix that contains `address`.
    #[inline]
    pub fn of(address: Addr) -> Nat64Prefix {
        Nat64Prefix(address.0 >> 32 << 32)
    }

    /// Returns the address that stands for the IPv4 address `host`.
    #[inline]
    pub fn embed(self, host: Addr) -> Addr {
        Addr(self.0 | u128::from(host.0 as u32))
    }

    pub fn to_net(self) -> IpNet {
        IpNet::V6(Ipv6Net::new_assert(self.0.into(), Nat64Prefix::LEN))
    }

    /// Returns the IPv4 addresses for which `net` stands, if it lies within this prefix.
    pub fn embedded_net(self, net: IpNet) -> Option<IpNet> {
        let len: u8 =
            net.prefix_len().checked_sub(Nat64Prefix::LEN).filter(|_| self.to_net().contains(&net))?;
        IpNet::new(Addr::from(net.addr()).embedded_v4().to_ip(), len).ok()
    }

    /// Returns false if the prefix must not stand for `host`. The well-known prefix means the same everywhere, so
    /// it excludes private and shared addresses (RFC 6052 section 3.1).
    #[inline]
    pub fn may_embed(self, host: Addr) -> bool {
        self != Nat64Prefix::WELL_KNOWN
            || !host.is_private() && !matches!(host.to_v4(), Some([100, 64..=127, ..]))
    }
}

impl fmt::Display for Nat64Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_net().fmt(f)
    }
}

/// A `[[nat64]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Nat64 {
    pub prefix: Nat64Prefix,
    /// The flows that match, by their IPv6 client and their real IPv4 server, and the public address that they get.
    pub source_nat: SourceNat,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}
