//! What the XDP program knows of addresses: this node's, and the virtual ones behind its device.

use super::no_map;
use crate::error::PortError;
use aya::maps::{HashMap, Map, MapData, MapError};
use aya::{Ebpf, Pod};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// A virtual address, and the VLAN in which hosts ask for it; 0 for frames without a tag.
pub type InVlan = (u16, IpAddr);

/// An address in a form that the program looks up: a key of the map of its family.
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

/// An address of this node is its own in every VLAN.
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

/// `struct in_vlan4` and `struct in_vlan6`.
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

/// A set of addresses in the program: a map for each family.
#[derive(Debug)]
pub(super) struct Addresses<K> {
    pub(super) kind: &'static str,
    pub(super) v4: &'static str,
    pub(super) v6: &'static str,
    pub(super) most: usize,
    /// What is known to be there.
    pub(super) known: BTreeSet<K>,
}

impl<K: KnownAddress> Addresses<K> {
    /// New ones first, so that none is missing meanwhile, unless both together would not fit.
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

    /// Changes one address in the program's map, and then in what is known to be there.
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
