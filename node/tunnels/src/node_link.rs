//! The link between the tunnels and the node's own network stack, which is a TUN device.

use crate::node_filter::{NodeAccess, NodeFilter};
use crate::rings::MAX_WORKER_PACKET_BYTES;
use arc_swap::ArcSwapOption;
use std::io;
use std::sync::{Arc, Mutex};
use tidegate_dataplane::packet::{self, Packet, ParseOptions};
use tidegate_dataplane::time::Now;
use tidegate_util::lock;
use tun_rs::{AsyncDevice, DeviceBuilder};

/// The name of the TUN device.
pub const NODE_DEVICE_NAME: &str = "tidegate0";
/// The MTU of the TUN device. No tunnel is configured with a smaller one.
const NODE_DEVICE_MTU: u16 = 1_280;
const ETHERNET_HEADER_LEN: usize = 14;

/// The TUN device. The kernel removes the device and its routes when this is dropped or the process exits.
pub struct NodeDevice {
    pub(crate) tun: AsyncDevice,
    pub ifindex: u32,
}

impl NodeDevice {
    /// Creates the device and sets it up. Must be called within a Tokio runtime.
    pub fn create() -> io::Result<NodeDevice> {
        let tun: AsyncDevice =
            DeviceBuilder::new().name(NODE_DEVICE_NAME).mtu(NODE_DEVICE_MTU).enable(true).build_async()?;
        Ok(NodeDevice { ifindex: tun.if_index()?, tun })
    }
}

/// Filters the packets between the tunnels and the TUN device.
#[derive(Default)]
pub(crate) struct NodeLink {
    /// The current access rules. Without them, no packet passes.
    pub(crate) access: ArcSwapOption<Box<dyn NodeAccess>>,
    device: ArcSwapOption<NodeDevice>,
    filter: Mutex<NodeFilter>,
}

/// Detaches the device from its link when dropped.
pub(crate) struct AttachedDevice<'a>(&'a NodeLink);

impl Drop for AttachedDevice<'_> {
    fn drop(&mut self) {
        self.0.device.store(None);
    }
}

impl NodeLink {
    /// Delivers admitted packets to `device` until the returned guard is dropped.
    pub(crate) fn attach(&self, device: Arc<NodeDevice>) -> AttachedDevice<'_> {
        self.device.store(Some(device));
        AttachedDevice(self)
    }

    /// Passes a packet from a tunnel to the kernel, or counts it as refused. Returns false if the packet was
    /// admitted, but there is no device that accepts it.
    pub(crate) fn deliver(&self, packet: &[u8], access: &dyn NodeAccess, now: Now) -> bool {
        if !parse(packet).is_some_and(|parsed| lock(&self.filter).admit_inbound(&parsed, access, now)) {
            access.count_refusal();
            return true;
        }
        self.device.load().as_ref().is_some_and(|device| device.tun.try_send(packet).is_ok())
    }

    /// Records a packet from the kernel, and returns true if it may enter a tunnel. The kernel's own multicast
    /// on the device, such as router solicitations, may not.
    pub(crate) fn admit_outbound(&self, packet: &[u8], now: Now) -> bool {
        let (Some(parsed), Some(access)) = (parse(packet), self.access.load_full()) else { return false };
        lock(&self.filter).record_outbound(&parsed, &**access, now);
        true
    }
}

/// Parses a unicast IP packet with the engine's parser, which expects an Ethernet frame.
fn parse(packet: &[u8]) -> Option<Packet> {
    let mut buffer: [u8; ETHERNET_HEADER_LEN + MAX_WORKER_PACKET_BYTES] =
        [0; ETHERNET_HEADER_LEN + MAX_WORKER_PACKET_BYTES];
    let frame: &mut [u8] = buffer.get_mut(..ETHERNET_HEADER_LEN + packet.len())?;
    let ethertype: [u8; 2] = if packet.first()? >> 4 == 6 { [0x86, 0xdd] } else { [0x08, 0x00] };
    // Any unicast MAC address will do.
    frame[..12].fill(2);
    frame[12..ETHERNET_HEADER_LEN].copy_from_slice(&ethertype);
    frame[ETHERNET_HEADER_LEN..].copy_from_slice(packet);
    packet::parse(frame, ParseOptions::default()).ok()
}
