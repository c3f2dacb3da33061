//! The network device of a client's host, and the packets that pass it.

use super::PacketSender;
use crate::packets::{InnerPackets, NotSent};
use bytes::BytesMut;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tidegate_gateway::too_big::{TooLong, no_route, too_long};
use tracing::debug;
use tun_rs::{DeviceBuilder, GROTable, IDEAL_BATCH_SIZE, VIRTIO_NET_HDR_LEN};

pub use tun_rs::AsyncDevice;

/// What IPv6 needs: a device with less has none.
pub const MTU_V6: u16 = 1280;
/// What IPv4 needs (RFC 791).
pub const MTU_MIN: u16 = 576;
/// Longest packet that is carried; paths are longer only in a data centre.
pub const MTU_MAX: u16 = 9000;

/// Makes the device. It is gone when the process ends, however it does.
pub fn open(name: Option<&str>) -> io::Result<Arc<AsyncDevice>> {
    // With offload the kernel hands over up to 64 KiB of a connection at once, and takes as much.
    let builder = DeviceBuilder::new().offload(true).mtu(MTU_V6);
    let builder = name.into_iter().fold(builder, DeviceBuilder::name);
    Ok(Arc::new(builder.build_async()?))
}

/// IP families that a tunnel does not carry, though the host's packets of them lead into it: so they do not go around it.
#[derive(Default)]
pub struct Barred([AtomicBool; 2]);

impl Barred {
    /// Bars IPv4 and IPv6, or lets them pass.
    pub fn set(&self, barred: [bool; 2]) {
        self.0.iter().zip(barred).for_each(|(family, barred)| family.store(barred, Ordering::Relaxed));
    }

    fn bars(&self, packet: &[u8]) -> bool {
        let is_v6 = packet.first().is_some_and(|byte| byte >> 4 == 6);
        self.0[usize::from(is_v6)].load(Ordering::Relaxed)
    }
}

/// Sends what the host sends into the tunnel, until the device fails. What does not go is answered as by a router, so that
/// programs need not wait.
pub async fn carry_out(device: Arc<AsyncDevice>, sender: PacketSender, barred: Arc<Barred>) -> io::Error {
    let mut back = ToHost::new(device.clone());
    let mut read = vec![0; VIRTIO_NET_HDR_LEN + usize::from(u16::MAX)];
    let mut packets = vec![vec![0; usize::from(MTU_MAX)]; IDEAL_BATCH_SIZE];
    let mut lengths = vec![0; IDEAL_BATCH_SIZE];
    loop {
        match device.recv_multiple(&mut read, &mut packets, &mut lengths, 0).await {
            Ok(count) => {
                for (packet, length) in packets.iter().zip(&lengths).take(count) {
                    send(&packet[..*length], &sender, &barred, &mut back);
                }
            }
            // The device is gone.
            Err(e) if e.raw_os_error().is_some() => return e,
            Err(e) => debug!("cannot read a packet from the TUN device: {e}"),
        }
    }
}

fn send(packet: &[u8], sender: &PacketSender, barred: &Barred, back: &mut ToHost) {
    let answer = match barred.bars(packet) {
        true => no_route(packet),
        false => match sender.send(packet) {
            // Lost at the moment: the sender sends it again.
            Ok(()) | Err(NotSent::Closed) => None,
            Err(NotSent::TooLarge { longest }) => match too_long(packet, longest) {
                TooLong::Pieces(pieces) => {
                    for piece in &pieces {
                        // Like any packet, it may be lost.
                        let _ = sender.send(piece);
                    }
                    None
                }
                TooLong::Told(error) => Some(error),
                TooLong::Lost => None,
            },
        },
    };
    if let Some(answer) = answer {
        back.take(&answer);
        back.flush();
    }
}

/// Gives the host what comes out of the tunnel.
pub struct ToHost {
    device: Arc<AsyncDevice>,
    packets: Vec<BytesMut>,
    waiting: usize,
    merged: GROTable,
}

impl ToHost {
    /// Through this device.
    pub fn new(device: Arc<AsyncDevice>) -> ToHost {
        ToHost {
            device,
            packets: vec![BytesMut::new(); IDEAL_BATCH_SIZE],
            waiting: 0,
            merged: GROTable::default(),
        }
    }
}

impl InnerPackets for ToHost {
    fn take(&mut self, packet: &[u8]) {
        if self.waiting == self.packets.len() {
            self.flush();
        }
        let buffer = &mut self.packets[self.waiting];
        buffer.clear();
        buffer.resize(VIRTIO_NET_HDR_LEN, 0);
        buffer.extend_from_slice(packet);
        self.waiting += 1;
    }

    fn flush(&mut self) {
        let packets = &mut self.packets[..std::mem::take(&mut self.waiting)];
        // The device's own function, which does not wait: a host that is too slow loses packets, as with any link.
        if let Err(e) = (**self.device).send_multiple(&mut self.merged, packets, VIRTIO_NET_HDR_LEN) {
            debug!("cannot write packets to the TUN device: {e}");
        }
    }
}
