//! Maps a frame's device and VLAN to its ingress interface. The VLAN tag is stripped on receive and inserted
//! on transmit, so all other code sees untagged frames.

use super::jumbo::{JumboPool, PacketParts, release_parts, split_packet};
use crate::area::PortFrame;
use crate::io::{FrameBatch, PacketIo};
use crate::stats::QueueStats;
use tidegate_dataplane::engine::Frame;
use tidegate_dataplane::route::PortId;

/// Offset of the VLAN tag or EtherType, after the two MAC addresses.
const VLAN_TAG_OFFSET: usize = 12;
/// Length of a VLAN tag in bytes.
pub(crate) const VLAN_TAG_LEN: usize = 4;
/// EtherType of a VLAN tag (IEEE 802.1Q).
const ETHERTYPE_VLAN: [u8; 2] = [0x81, 0x00];
/// Marks a frame that belongs to no interface. The engine drops it as `no_zone`.
const NO_PORT: PortId = PortId(u8::MAX);

/// The Ethernet segment of an interface: a device and a VLAN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DeviceAndVlan {
    /// Index of the network device whose queues receive and transmit.
    pub(crate) ifindex: u32,
    /// VLAN ID on that device, or 0 for untagged frames.
    pub(crate) vlan: u16,
}

/// One device queue served by a worker.
pub(crate) struct DeviceQueue<Q> {
    pub(crate) ifindex: u32,
    pub(crate) queue_index: u32,
    pub(crate) packet_io: Q,
    /// True if the queue receives and transmits large packets in parts.
    is_multi_buffer: bool,
    /// Packets that arrived in parts, and were dropped because no jumbo frame could take them.
    join_failures: u64,
    /// The interface that receives untagged frames.
    untagged_port: Option<PortId>,
    /// The VLAN interfaces, sorted by VLAN ID.
    vlan_ports: Vec<VlanPort>,
    /// Accumulated counters of the interfaces that were disconnected from this queue.
    disconnected_port_stats: QueueStats,
}

/// A VLAN interface on a queue.
struct VlanPort {
    vlan: u16,
    port: PortId,
    /// Receive and transmit counters only. All other counters apply to the queue as a whole.
    stats: QueueStats,
}

impl<Q: PacketIo> DeviceQueue<Q> {
    pub(crate) fn new(ifindex: u32, queue_index: u32, packet_io: Q) -> DeviceQueue<Q> {
        DeviceQueue {
            ifindex,
            queue_index,
            is_multi_buffer: packet_io.is_multi_buffer(),
            join_failures: 0,
            packet_io,
            untagged_port: None,
            vlan_ports: Vec::new(),
            disconnected_port_stats: QueueStats::default(),
        }
    }

    /// Assigns the frames of `vlan` (0 for untagged) to the interface `port`.
    pub(super) fn connect_port(&mut self, port: PortId, vlan: u16) {
        if vlan == 0 {
            self.untagged_port = Some(port);
        } else if let Err(at) = self.vlan_ports.binary_search_by_key(&vlan, |t| t.vlan) {
            self.vlan_ports.insert(at, VlanPort { vlan, port, stats: QueueStats::default() });
        }
    }

    /// Detaches an interface from this queue and returns its counters.
    pub(super) fn disconnect_port(&mut self, port: PortId) -> QueueStats {
        let all = self.stats_by_port();
        let Some((_, port_stats)) = all.into_iter().find(|(other, _)| *other == port) else {
            return QueueStats::default();
        };
        self.untagged_port = self.untagged_port.filter(|other| *other != port);
        self.vlan_ports.retain(|other| other.port != port);
        self.disconnected_port_stats.add(&port_stats);
        port_stats
    }

    /// Appends received frames to `batch` and sets the ingress interface of each. A packet that arrives in
    /// parts becomes one frame from `jumbo_pool`, and its parts go to `ordinary_pool`.
    #[inline]
    pub(super) fn receive(
        &mut self,
        batch: &mut FrameBatch,
        jumbo_pool: &mut JumboPool,
        ordinary_pool: &mut Vec<PortFrame>,
    ) {
        let first = batch.len();
        self.packet_io.receive(batch);
        if self.is_multi_buffer {
            self.join_failures += jumbo_pool.join_packets(batch, first, ordinary_pool);
        }
        for frame in &mut batch[first..] {
            let port = match frame.data().get(VLAN_TAG_OFFSET..VLAN_TAG_OFFSET + 2) {
                Some(ethertype) if ethertype == ETHERTYPE_VLAN => self.classify_and_strip_tag(frame),
                _ => self.untagged_port.unwrap_or(NO_PORT),
            };
            frame.set_port(port);
        }
    }

    /// Returns the interface of a tagged frame and strips the tag. A frame with an unknown VLAN keeps its
    /// tag, which makes the engine drop it.
    fn classify_and_strip_tag(&mut self, frame: &mut PortFrame) -> PortId {
        let fallback_port = self.untagged_port.or(self.vlan_ports.first().map(|t| t.port)).unwrap_or(NO_PORT);
        let Some(tci) = frame.data().get(VLAN_TAG_OFFSET + 2..VLAN_TAG_OFFSET + VLAN_TAG_LEN) else {
            return fallback_port;
        };
        let vlan = u16::from_be_bytes([tci[0], tci[1]]) & 0x0fff;
        // VLAN 0 is a priority tag, so the frame counts as untagged.
        if vlan == 0 {
            strip_vlan_tag(frame);
            return self.untagged_port.unwrap_or(NO_PORT);
        }
        let Ok(at) = self.vlan_ports.binary_search_by_key(&vlan, |t| t.vlan) else { return fallback_port };
        let VlanPort { port, stats, .. } = &mut self.vlan_ports[at];
        stats.rx_packets += 1;
        stats.rx_bytes += frame.data().len() as u64;
        strip_vlan_tag(frame);
        *port
    }

    /// Queues a frame for transmission, tagged unless `vlan` is 0. Returns the frame as the error if the ring
    /// is full or the tag does not fit.
    #[inline]
    pub(super) fn transmit(&mut self, frame: PortFrame, vlan: u16) -> Result<(), PortFrame> {
        if vlan == 0 { self.packet_io.transmit(frame) } else { self.transmit_tagged(frame, vlan) }
    }

    fn transmit_tagged(&mut self, mut frame: PortFrame, vlan: u16) -> Result<(), PortFrame> {
        if !insert_vlan_tag(&mut frame, vlan) {
            return Err(frame);
        }
        let bytes = frame.data().len() as u64;
        self.packet_io.transmit(frame)?;
        self.count_vlan_transmit(vlan, bytes);
        Ok(())
    }

    /// Copies a packet into as many frames from `pool` as it needs, and queues them for transmission, tagged
    /// unless `vlan` is 0. Returns false if the pool or the ring has no space, or if the packet needs several
    /// frames and the queue is not multi-buffer.
    pub(super) fn transmit_copy(&mut self, packet: &[u8], vlan: u16, pool: &mut Vec<PortFrame>) -> bool {
        let tag_len: usize = if vlan == 0 { 0 } else { VLAN_TAG_LEN };
        let Some(mut parts): Option<PacketParts> = split_packet(packet, tag_len, pool) else { return false };
        let is_queued: bool = (vlan == 0 || insert_vlan_tag(&mut parts[0], vlan))
            && if parts.len() == 1 {
                self.packet_io.transmit(parts.remove(0)).map_err(|refused| parts.push(refused)).is_ok()
            } else {
                self.packet_io.transmit_parts(&mut parts)
            };
        release_parts(parts, pool);
        if is_queued {
            self.count_vlan_transmit(vlan, (packet.len() + tag_len) as u64);
        }
        is_queued
    }

    #[inline]
    fn count_vlan_transmit(&mut self, vlan: u16, bytes: u64) {
        if let Ok(at) = self.vlan_ports.binary_search_by_key(&vlan, |t| t.vlan) {
            self.vlan_ports[at].stats.tx_packets += 1;
            self.vlan_ports[at].stats.tx_bytes += bytes;
        }
    }

    /// Returns the counters of each interface on this queue. Queue-wide counters, such as kernel drops, are
    /// attributed to the untagged interface, or else to the one with the lowest VLAN ID.
    pub(super) fn stats_by_port(&mut self) -> Vec<(PortId, QueueStats)> {
        let queue_stats = self.untagged_stats();
        let mut all: Vec<(PortId, QueueStats)> = self.vlan_ports.iter().map(|t| (t.port, t.stats)).collect();
        match (self.untagged_port, all.first_mut()) {
            (Some(port), _) => all.insert(0, (port, queue_stats)),
            (None, Some((_, first))) => {
                first.add(&QueueStats {
                    rx_packets: 0,
                    rx_bytes: 0,
                    tx_packets: 0,
                    tx_bytes: 0,
                    ..queue_stats
                });
            }
            (None, None) => {}
        }
        all
    }

    /// Returns the queue's counters, minus those of its VLAN interfaces and of disconnected interfaces.
    fn untagged_stats(&mut self) -> QueueStats {
        let mut stats = self.packet_io.stats();
        stats.kernel_dropped += self.join_failures;
        for other in self.vlan_ports.iter().map(|t| &t.stats).chain([&self.disconnected_port_stats]) {
            stats.subtract(other);
        }
        stats
    }
}

fn strip_vlan_tag(frame: &mut PortFrame) {
    let len = frame.data().len();
    frame.data_mut().copy_within(VLAN_TAG_OFFSET + VLAN_TAG_LEN.., VLAN_TAG_OFFSET);
    frame.set_len(len - VLAN_TAG_LEN);
}

/// Inserts a VLAN tag. Returns false if the frame is too short or its buffer has no space for the tag.
fn insert_vlan_tag(frame: &mut PortFrame, vlan: u16) -> bool {
    let len = frame.data().len();
    if len < VLAN_TAG_OFFSET || len + VLAN_TAG_LEN > frame.capacity() {
        return false;
    }
    frame.set_len(len + VLAN_TAG_LEN);
    let data = frame.data_mut();
    data.copy_within(VLAN_TAG_OFFSET..len, VLAN_TAG_OFFSET + VLAN_TAG_LEN);
    data[VLAN_TAG_OFFSET..VLAN_TAG_OFFSET + 2].copy_from_slice(&ETHERTYPE_VLAN);
    data[VLAN_TAG_OFFSET + 2..VLAN_TAG_OFFSET + VLAN_TAG_LEN].copy_from_slice(&vlan.to_be_bytes());
    true
}
