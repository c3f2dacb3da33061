//! The XDP program's address maps: the node's own addresses, the interface's virtual addresses, and the virtual
//! services.

use super::missing_map_error;
use crate::error::PortError;
use aya::maps::{HashMap, Map, MapData, MapError};
use aya::{Ebpf, Pod};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::group::ServiceEndpoint;

/// A VLAN id and a virtual address in that VLAN. VLAN 0 means untagged.
pub type VlanAddress = (u16, IpAddr);

/// An address that can be converted to a key of the program's IPv4 or IPv6 map.
pub(super) trait ToAddressMapKey: Copy + Ord {
    type V4Key: Pod;
    type V6Key: Pod;

    fn map_key(self) -> AddressMapKey<Self::V4Key, Self::V6Key>;
    fn address(self) -> IpAddr;
}

pub(super) enum AddressMapKey<A, B> {
    V4(A),
    V6(B),
}

/// The node's own addresses apply in every VLAN, so their keys contain no VLAN id.
impl ToAddressMapKey for IpAddr {
    type V4Key = [u8; 4];
    type V6Key = [u8; 16];

    fn map_key(self) -> AddressMapKey<[u8; 4], [u8; 16]> {
        match self {
            IpAddr::V4(v4) => AddressMapKey::V4(v4.octets()),
            IpAddr::V6(v6) => AddressMapKey::V6(v6.octets()),
        }
    }

    fn address(self) -> IpAddr {
        self
    }
}

/// The keys have the layout of `struct virtual_key4` and `struct virtual_key6`.
impl ToAddressMapKey for VlanAddress {
    type V4Key = [u8; 8];
    type V6Key = [u8; 20];

    fn map_key(self) -> AddressMapKey<[u8; 8], [u8; 20]> {
        fn vlan_key<const N: usize>(vlan: u16, address: &[u8]) -> [u8; N] {
            let mut key = [0; N];
            key[..4].copy_from_slice(&u32::from(vlan).to_ne_bytes());
            key[4..].copy_from_slice(address);
            key
        }
        match self.1 {
            IpAddr::V4(v4) => AddressMapKey::V4(vlan_key(self.0, &v4.octets())),
            IpAddr::V6(v6) => AddressMapKey::V6(vlan_key(self.0, &v6.octets())),
        }
    }

    fn address(self) -> IpAddr {
        self.1
    }
}

/// Both families have the layout of `struct service_key`.
impl ToAddressMapKey for ServiceEndpoint {
    type V4Key = [u8; 20];
    type V6Key = [u8; 20];

    fn map_key(self) -> AddressMapKey<[u8; 20], [u8; 20]> {
        let mut key = [0; 20];
        key[..16].copy_from_slice(&Addr::from(self.address).0.to_be_bytes());
        key[16..18].copy_from_slice(&self.port.to_be_bytes());
        key[18..].copy_from_slice(&u16::from(self.protocol).to_ne_bytes());
        AddressMapKey::V6(key)
    }

    fn address(self) -> IpAddr {
        self.address
    }
}

/// A set of addresses in the XDP program, stored in one map per address family.
#[derive(Debug)]
pub(super) struct AddressMaps<K> {
    pub(super) address_kind_label: &'static str,
    pub(super) v4_map_name: &'static str,
    pub(super) v6_map_name: &'static str,
    pub(super) max_per_family: usize,
    /// The addresses that are currently in the maps.
    pub(super) installed_addresses: BTreeSet<K>,
}

impl<K: ToAddressMapKey> AddressMaps<K> {
    /// Updates the maps to contain exactly `desired`. Adds addresses before it removes any, so that none is
    /// temporarily missing, unless the old and new sets together would not fit.
    pub(super) fn replace_addresses(
        &mut self,
        bpf: &mut Ebpf,
        desired: &BTreeSet<K>,
    ) -> Result<(), PortError> {
        let v4_count = desired.iter().filter(|a| a.address().is_ipv4()).count();
        let count = v4_count.max(desired.len() - v4_count);
        if count > self.max_per_family {
            return Err(PortError::TooManyAddresses {
                count,
                kind: self.address_kind_label,
                max: self.max_per_family,
            });
        }
        let added: Vec<K> = desired.difference(&self.installed_addresses).copied().collect();
        let removed: Vec<K> = self.installed_addresses.difference(desired).copied().collect();
        let add_first = self.installed_addresses.len() + added.len() <= self.max_per_family;
        let (add, remove) = ((added, true), (removed, false));
        let order = if add_first { [add, remove] } else { [remove, add] };
        for (list, present) in order {
            for address in list {
                self.update_address(bpf, address, present)?;
            }
        }
        Ok(())
    }

    /// Adds or removes one address in the program's map, and updates `installed_addresses` on success.
    fn update_address(&mut self, bpf: &mut Ebpf, address: K, present: bool) -> Result<(), PortError> {
        match address.map_key() {
            AddressMapKey::V4(key) => set_map_key_presence(bpf, self.v4_map_name, key, present),
            AddressMapKey::V6(key) => set_map_key_presence(bpf, self.v6_map_name, key, present),
        }
        .map_err(|source| PortError::KernelRequestFailed {
            context: format!(
                "cannot update the {} address {} in the XDP program's address map",
                self.address_kind_label,
                address.address()
            ),
            source,
        })?;
        if present {
            self.installed_addresses.insert(address);
        } else {
            self.installed_addresses.remove(&address);
        }
        Ok(())
    }
}

fn set_map_key_presence<K: Pod>(bpf: &mut Ebpf, name: &'static str, key: K, present: bool) -> io::Result<()> {
    let map: &mut Map = bpf.map_mut(name).ok_or_else(|| io::Error::other(missing_map_error(name)))?;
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
