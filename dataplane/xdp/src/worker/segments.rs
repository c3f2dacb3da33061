//! Maps a frame's device and VLAN to its ingress interface. The VLAN tag is stripped on receive and inserted
//! on transmit, so all other code sees untagged frames.

use crate::area::PortFrame;
use crate::io::{Batch, PacketIo};
use crate::stats::QueueStats;
use tidegate_dataplane::engine::Frame;
use tidegate_dataplane::route::PortId;

/// Offset of the VLAN tag or EtherType, after the two MAC addresses.
const TAG_AT: usize = 12;
/// Length of a VLAN tag in bytes.
pub(crate) const TAG_LEN: usize = 4;
/// EtherType of a VLAN tag (IEEE 802.1Q).
const VLAN: [u8; 2] = [0x81, 0x00];
/// Marks a frame that belongs to no interface. The engine drops it as `no_zone`.
const NOBODY: PortId = PortId(u8::MAX);

/// The Ethernet segment of an interface: a device and a VLAN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PortSegment {
    /// Index of the network device whose queues receive and transmit.
    pub(crate) device: u32,
    /// VLAN ID on that device, or 0 for untagged frames.
    pub(crate) vlan: u16,
}

/// One device queue served by a worker.
pub(crate) struct DeviceQueue<Q> {
    pub(crate) device: u32,
    pub(crate) queue: u32,
    pub(crate) io: Q,
    /// The interface that receives untagged frames.
    untagged: Option<PortId>,
    /// The VLAN interfaces, sorted by VLAN ID.
    tagged: Vec<Tagged>,
    /// Accumulated counters of the interfaces that were disconnected from this queue.
    left: QueueStats,
}

/// A VLAN interface on a queue.
struct Tagged {
    vlan: u16,
    port: PortId,
    /// Receive and transmit counters only. All other counters apply to the queue as a whole.
    stats: QueueStats,
}

impl<Q: PacketIo> DeviceQueue<Q> {
    pub(crate) fn new(device: u32, queue: u32, io: Q) -> DeviceQueue<Q> {
        DeviceQueue { device, queue, io, untagged: None, tagged: Vec::new(), left: QueueStats::default() }
    }

    /// Assigns the frames of `vlan` (0 for untagged) to the interface `port`.
    pub(super) fn connect(&mut self, port: PortId, vlan: u16) {
        if vlan == 0 {
            self.untagged = Some(port);
        } else if let Err(at) = self.tagged.binary_search_by_key(&vlan, |t| t.vlan) {
            self.tagged.insert(at, Tagged { vlan, port, stats: QueueStats::default() });
        }
    }

    /// Detaches an interface from this queue and returns its counters.
    pub(super) fn disconnect(&mut self, port: PortId) -> QueueStats {
        let all = self.stats();
        let Some((_, counted)) = all.into_iter().find(|(other, _)| *other == port) else {
            return QueueStats::default();
        };
        self.untagged = self.untagged.filter(|other| *other != port);
        self.tagged.retain(|other| other.port != port);
        self.left.add(&counted);
        counted
    }

    /// Appends received frames to `batch` and sets the ingress interface of each.
    #[inline]
    pub(super) fn receive(&mut self, batch: &mut Batch) {
        let first = batch.len();
        self.io.receive(batch);
        for frame in &mut batch[first..] {
            let port = match frame.data().get(TAG_AT..TAG_AT + 2) {
                Some(ethertype) if ethertype == VLAN => self.port_by_tag(frame),
                _ => self.untagged.unwrap_or(NOBODY),
            };
            frame.set_port(port);
        }
    }

    /// Returns the interface of a tagged frame and strips the tag. A frame with an unknown VLAN keeps its
    /// tag, which makes the engine drop it.
    fn port_by_tag(&mut self, frame: &mut PortFrame) -> PortId {
        let stranger = self.untagged.or(self.tagged.first().map(|t| t.port)).unwrap_or(NOBODY);
        let Some(control) = frame.data().get(TAG_AT + 2..TAG_AT + TAG_LEN) else { return stranger };
        let vlan = u16::from_be_bytes([control[0], control[1]]) & 0x0fff;
        // VLAN 0 is a priority tag, so the frame counts as untagged.
        if vlan == 0 {
            take_tag_out(frame);
            return self.untagged.unwrap_or(NOBODY);
        }
        let Ok(at) = self.tagged.binary_search_by_key(&vlan, |t| t.vlan) else { return stranger };
        let Tagged { port, stats, .. } = &mut self.tagged[at];
        stats.rx_packets += 1;
        stats.rx_bytes += frame.data().len() as u64;
        take_tag_out(frame);
        *port
    }

    /// Queues a frame for transmission, tagged unless `vlan` is 0. Returns the frame as the error if the ring
    /// is full or the tag does not fit.
    #[inline]
    pub(super) fn transmit(&mut self, frame: PortFrame, vlan: u16) -> Result<(), PortFrame> {
        if vlan == 0 { self.io.transmit(frame) } else { self.transmit_tagged(frame, vlan) }
    }

    fn transmit_tagged(&mut self, mut frame: PortFrame, vlan: u16) -> Result<(), PortFrame> {
        if !put_tag_in(&mut frame, vlan) {
            return Err(frame);
        }
        let bytes = frame.data().len() as u64;
        self.io.transmit(frame)?;
        if let Ok(at) = self.tagged.binary_search_by_key(&vlan, |t| t.vlan) {
            self.tagged[at].stats.tx_packets += 1;
            self.tagged[at].stats.tx_bytes += bytes;
        }
        Ok(())
    }

    /// Returns the counters of each interface on this queue. Queue-wide counters, such as kernel drops, are
    /// attributed to the untagged interface, or else to the one with the lowest VLAN ID.
    pub(super) fn stats(&mut self) -> Vec<(PortId, QueueStats)> {
        let whole = self.untagged_stats();
        let mut all: Vec<(PortId, QueueStats)> = self.tagged.iter().map(|t| (t.port, t.stats)).collect();
        match (self.untagged, all.first_mut()) {
            (Some(port), _) => all.insert(0, (port, whole)),
            (None, Some((_, first))) => {
                first.add(&QueueStats { rx_packets: 0, rx_bytes: 0, tx_packets: 0, tx_bytes: 0, ..whole });
            }
            (None, None) => {}
        }
        all
    }

    /// Returns the queue's counters, minus those of its VLAN interfaces and of disconnected interfaces.
    fn untagged_stats(&mut self) -> QueueStats {
        let mut stats = self.io.stats();
        for other in self.tagged.iter().map(|t| &t.stats).chain([&self.left]) {
            stats.subtract(other);
        }
        stats
    }
}

fn take_tag_out(frame: &mut PortFrame) {
    let len = frame.data().len();
    frame.data_mut().copy_within(TAG_AT + TAG_LEN.., TAG_AT);
    frame.set_len(len - TAG_LEN);
}

/// Inserts a VLAN tag. Returns false if the frame is too short or its buffer has no space for the tag.
fn put_tag_in(frame: &mut PortFrame, vlan: u16) -> bool {
    let len = frame.data().len();
    if len < TAG_AT || len + TAG_LEN > frame.capacity() {
        return false;
    }
    frame.set_len(len + TAG_LEN);
    let data = frame.data_mut();
    data.copy_within(TAG_AT..len, TAG_AT + TAG_LEN);
    data[TAG_AT..TAG_AT + 2].copy_from_slice(&VLAN);
    data[TAG_AT + 2..TAG_AT + TAG_LEN].copy_from_slice(&vlan.to_be_bytes());
    true
}
