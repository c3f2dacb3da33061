//! The settings that the XDP program receives about its interface and the AF_XDP sockets bound to it.

use super::XdpProgram;
use crate::error::PortError;
use std::collections::BTreeSet;
use tidegate_dataplane::group::ServiceEndpoint;

const VLAN_BITMAP_END: usize = 48 + 4096 / 8;
pub(super) const CONFIG_LEN: usize = VLAN_BITMAP_END + 16;
/// The interface on which the kernel pretends to receive the frames of a test run.
const LOOPBACK_IFINDEX: u32 = 1;

/// Mirrors `struct port_config` in bpf/port.h, which documents the fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ProgramConfig {
    pub(super) ifindex: u32,
    pub(super) frame_capacity: u32,
    pub(super) mac: [u8; 6],
    pub(super) pair_frame_len: u16,
    pub(super) fastpath_port: u32,
    pub(super) fastpath_index_mask: u32,
    pub(super) hash_key: [u64; 2],
    pub(super) nat_uses_local_addresses: bool,
    pub(super) drops_transit: bool,
    pub(super) truncates_oversized: bool,
    pub(super) has_services: bool,
    pub(super) has_local_senders: bool,
    pub(super) is_bridge: bool,
    pub(super) has_virtual_macs: bool,
    pub(super) vlans_without_nat: [u128; 32],
    /// The key in the map `virtual_macs`, and the end of its lease.
    pub(super) first_virtual_mac: [[u8; 8]; 2],
}

impl ProgramConfig {
    pub(super) fn to_bytes(self) -> [u8; CONFIG_LEN] {
        let mut out = [0; CONFIG_LEN];
        out[..4].copy_from_slice(&self.ifindex.to_ne_bytes());
        out[4..8].copy_from_slice(&self.frame_capacity.to_ne_bytes());
        out[8..14].copy_from_slice(&self.mac);
        out[14..16].copy_from_slice(&self.pair_frame_len.to_ne_bytes());
        out[16..20].copy_from_slice(&self.fastpath_port.to_ne_bytes());
        out[20..24].copy_from_slice(&self.fastpath_index_mask.to_ne_bytes());
        out[24..32].copy_from_slice(&self.hash_key[0].to_ne_bytes());
        out[32..40].copy_from_slice(&self.hash_key[1].to_ne_bytes());
        out[40] = u8::from(self.nat_uses_local_addresses);
        out[41] = u8::from(self.drops_transit);
        out[42] = u8::from(self.truncates_oversized);
        out[43] = u8::from(self.has_services);
        out[44] = u8::from(self.has_local_senders);
        out[45] = u8::from(self.is_bridge);
        out[46] = u8::from(self.has_virtual_macs);
        out[48..VLAN_BITMAP_END]
            .copy_from_slice(self.vlans_without_nat.map(u128::to_le_bytes).as_flattened());
        out[VLAN_BITMAP_END..].copy_from_slice(self.first_virtual_mac.as_flattened());
        out
    }
}

impl XdpProgram {
    /// Sets whether the device receives transit traffic, as it does by default. If not, the program skips the
    /// fast path and drops every frame that would go to a socket, as an inactive bond member must.
    pub fn set_receives_transit(&mut self, receives_transit: bool) -> Result<(), PortError> {
        self.update_config(ProgramConfig { drops_transit: !receives_transit, ..self.config })
    }

    /// Sets whether NAT also translates to the node's own addresses. If so, IPv4 packets for these addresses
    /// that may belong to a NAT session go to the AF_XDP sockets: TCP and UDP packets that no local socket
    /// expects, ICMP replies and errors for translated flows, and all fragments.
    pub fn set_nat_uses_local_addresses(&mut self, nat_uses_local_addresses: bool) -> Result<(), PortError> {
        self.update_config(ProgramConfig { nat_uses_local_addresses, ..self.config })
    }

    /// Replaces the ports of virtual addresses whose packets go to the kernel.
    pub fn set_virtual_services(&mut self, endpoints: &BTreeSet<ServiceEndpoint>) -> Result<(), PortError> {
        self.virtual_services.replace_addresses(&mut self.bpf, endpoints)?;
        self.update_config(ProgramConfig { has_services: !endpoints.is_empty(), ..self.config })
    }

    /// Exempts VLANs from [`XdpProgram::set_nat_uses_local_addresses`], with 0 for untagged frames. A VLAN whose
    /// port is not open yet must not be exempt, or the kernel would reset its translated connections.
    pub fn set_vlans_without_nat(&mut self, vlans: &[u16]) -> Result<(), PortError> {
        let mut vlans_without_nat: [u128; 32] = [0; 32];
        for vlan in vlans {
            vlans_without_nat[usize::from(vlan / 128)] |= 1 << (vlan % 128);
        }
        self.update_config(ProgramConfig { vlans_without_nat, ..self.config })
    }

    /// Sets the destination MAC address of the untagged frames that may take the fast path.
    /// On a bond member, this is the bond's address.
    pub fn set_mac(&mut self, mac: [u8; 6]) -> Result<(), PortError> {
        self.update_config(ProgramConfig { mac, ..self.config })
    }

    /// Sets whether unicast IP frames that are too large for the sockets are truncated to 1,280 bytes, so that
    /// the engine can answer with the path MTU. By default, they are dropped.
    pub fn set_truncates_oversized(&mut self, truncates_oversized: bool) -> Result<(), PortError> {
        self.update_config(ProgramConfig { truncates_oversized, ..self.config })
    }

    /// Makes [`XdpProgram::test_run`] apply the limit of sockets that receive frames of up to `frame_capacity`
    /// bytes. This is only for programs that are not attached.
    pub fn limit_test_run_frames(&mut self, frame_capacity: u32) -> Result<(), PortError> {
        self.update_config(ProgramConfig { ifindex: LOOPBACK_IFINDEX, frame_capacity, ..self.config })
    }

    /// Writes `config` if it differs from the program's settings. After an error, the next call tries again.
    pub(super) fn update_config(&mut self, config: ProgramConfig) -> Result<(), PortError> {
        if config == self.config {
            return Ok(());
        }
        let previous: ProgramConfig = std::mem::replace(&mut self.config, config);
        self.write_config().inspect_err(|_| self.config = previous)
    }
}
