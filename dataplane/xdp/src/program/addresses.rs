//! The XDP program's address maps: the node's own addresses and the interface's virtual addresses.

use super::no_map;
use crate::error::PortError;
use aya::maps::{HashMap, Map, MapData, MapError};
use aya::{Ebpf, Pod};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// A VLAN id and a virtual address in that VLAN. VLAN 0 means untagged.
pub type InVlan = (u16, IpAddr);

/// An address that can be converted to a key of the program's IPv4 or IPv6 map.
pub(super) trait KnownAddress: Copy + Ord {
    type V4: Pod;
    type V6: Pod;

    fn key(self) -> AddressKey<Self::V4, Self::V6>;
    fn address(self) -> IpAddr;
}

pub(super) enum AddressKey<A, B> {
    V4(A),
    V6(B),
}

/// The node's own addresses apply in every VLAN, so their keys contain no VLAN id.
impl KnownAddress for IpAddr {
    type V4 = [u8; 4];
    type V6 = [u8; 16];

    fn key(self) -> AddressKey<[u8; 4], [u8; 16]> {
        match self {
            IpAddr::V4(v4) => AddressKey::V4(v4.octets()),
            IpAddr::V6(v6) => AddressKey::V6(v6.octets()),
        }
    }

    fn address(self) -> IpAddr {
        self
    }
}

/// The keys have the layout of `struct in_vlan4` and `struct in_vlan6`.
impl KnownAddress for InVlan {
    type V4 = [u8; 8];
    type V6 = [u8; 20];

    fn key(self) -> AddressKey<[u8; 8], [u8; 20]> {
        fn joined<const N: usize>(vlan: u16, address: &[u8]) -> [u8; N] {
            let mut key = [0; N];
            key[..4].copy_from_slice(&u32::from(vlan).to_ne_bytes());
            key[4..].copy_from_slice(address);
            key
        }
        match self.1 {
            IpAddr::V4(v4) => AddressKey::V4(joined(self.0, &v4.octets())),
            IpAddr::V6(v6) => AddressKey::V6(joined(self.0, &v6.octets())),
        }
    }

    fn address(self) -> IpAddr {
        self.1
    }
}

/// A set of addresses in the XDP program, stored in one map per address family.
#[derive(Debug)]
pub(super) struct Addresses<K> {
    pub(super) kind: &'static str,
    pub(super) v4: &'static str,
    pub(super) v6: &'static str,
    pub(super) most: usize,
    /// The addresses that are currently in the maps.
    pub(super) known: BTreeSet<K>,
}

impl<K: KnownAddress> Addresses<K> {
    /// Updates the maps to contain exactly `wanted`. Adds addresses before it removes any, so that none is
    /// temporarily missing, unless the old and new sets together would not fit.
    pub(super) fn replace(&mut self, bpf: &mut Ebpf, wanted: &BTreeSet<K>) -> Result<(), PortError> {
        let v4 = wanted.iter().filter(|a| a.address().is_ipv4()).count();
        let count = v4.max(wanted.len() - v4);
        if count > self.most {
            return Err(PortError::Addresses { count, kind: self.kind, most: self.most });
        }
        let added: Vec<K> = wanted.difference(&self.known).copied().collect();
        let removed: Vec<K> = self.known.difference(wanted).copied().collect();
        let first_add = self.known.len() + added.len() <= self.most;
        let (add, remove) = ((added, true), (removed, false));
        let order = if first_add { [add, remove] } else { [remove, add] };
        for (list, present) in order {
            for address in list {
                self.change(bpf, address, present)?;
            }
        }
        Ok(())
    }

    /// Adds or removes one address in the program's map, and updates `known` on success.
    fn change(&mut self, bpf: &mut Ebpf, address: K, present: bool) -> Result<(), PortError> {
        match address.key() {
            AddressKey::V4(key) => set(bpf, self.v4, key, present),
            AddressKey::V6(key) => set(bpf, self.v6, key, present),
        }
        .map_err(|source| PortError::Kernel {
            what: format!(
                "cannot update the {} address {} in the XDP program's address map",
                self.kind,
                address.address()
            ),
            source,
        })?;
        if present {
            self.known.insert(address);
        } else {
            self.known.remove(&address);
        }
        Ok(())
    }
}

fn set<K: Pod>(bpf: &mut Ebpf, name: &'static str, key: K, present: bool) -> io::Result<()> {
    let map: &mut Map = bpf.map_mut(name).ok_or_else(|| io::Error::other(no_map(name)))?;
    let mut map: HashMap<&mut MapData, K, u8> = map.try_into().map_err(io::Error::other)?;
    let result = if present { map.insert(key, 1, 0) } else { map.remove(&key) };
    match result {
        Err(MapError::KeyNotFound) if !present => Ok(()),
        Err(MapError::SyscallError(e)) if !present && e.io_error.raw_os_error() == Some(libc::ENOENT) => {
            Ok(())
        }
        other => other.map_err(io::Error::other),
    }
}
