//! The virtual MAC addresses for which the programs accept frames (bpf/virtual_mac.h).

use super::config::ProgramConfig;
use super::{XdpProgram, missing_map_error};
use crate::error::PortError;
use crate::sys;
use aya::maps::{HashMap, MapData, MapError};
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;
use tidegate_dataplane::addr::Mac;

const MAP_NAME: &str = "virtual_macs";

/// The entries by VLAN id and virtual MAC address. VLAN 0 means untagged.
pub type VirtualMacEntries = BTreeMap<(u16, Mac), VirtualMacEntry>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VirtualMacEntry {
    /// The interface's own address, which accepted frames get as their destination.
    pub own_mac: Mac,
    /// `None` if this node has never been active for the address.
    pub accepted_until: Option<Instant>,
}

impl VirtualMacEntry {
    /// Returns the end of the lease on the programs' clock, unless that has passed.
    fn expires_ns(self) -> Option<u64> {
        let remaining = self.accepted_until?.checked_duration_since(Instant::now())?;
        Some(sys::monotonic_ns() + remaining.as_nanos() as u64)
    }

    fn to_bytes(self) -> [u8; 16] {
        let mut bytes: [u8; 16] = [0; 16];
        bytes[..8].copy_from_slice(&self.expires_ns().unwrap_or(0).to_ne_bytes());
        bytes[8..14].copy_from_slice(&self.own_mac.0);
        bytes
    }
}

fn key_bytes((vlan, Mac([a, b, c, d, e, f])): (u16, Mac)) -> [u8; 8] {
    let [g, h] = vlan.to_ne_bytes();
    [a, b, c, d, e, f, g, h]
}

impl XdpProgram {
    /// Replaces the virtual MAC addresses. After an error, the next call tries again.
    pub fn set_virtual_macs(&mut self, entries: &VirtualMacEntries) -> Result<(), PortError> {
        let to_error = |error: MapError| PortError::KernelRequestFailed {
            context: "cannot update the virtual MAC addresses in the XDP program".to_owned(),
            source: io::Error::other(error),
        };
        let map = self.bpf.map_mut(MAP_NAME).ok_or_else(|| missing_map_error(MAP_NAME))?;
        let mut map: HashMap<&mut MapData, [u8; 8], [u8; 16]> = map.try_into().map_err(to_error)?;
        let removed: Vec<(u16, Mac)> =
            self.virtual_macs.keys().filter(|key| !entries.contains_key(key)).copied().collect();
        for key in removed {
            map.remove(&key_bytes(key)).map_err(to_error)?;
            self.virtual_macs.remove(&key);
        }
        for (key, entry) in entries {
            if self.virtual_macs.get(key) != Some(entry) {
                map.insert(key_bytes(*key), entry.to_bytes(), 0).map_err(to_error)?;
                self.virtual_macs.insert(*key, *entry);
            }
        }
        let first_virtual_mac = entries
            .iter()
            .find_map(|(key, entry)| Some([key_bytes(*key), entry.expires_ns()?.to_ne_bytes()]))
            .unwrap_or_default();
        let has_virtual_macs = !entries.is_empty();
        self.update_config(ProgramConfig { has_virtual_macs, first_virtual_mac, ..self.config })
    }
}
