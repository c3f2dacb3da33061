//! Connects the WireGuard device to the workers. A task locks the device once per batch, so only one thread
//! encrypts at a time.

use crate::wires::{BATCH, DropCounts, PACKET_MAX, Rings};
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_api::lock;
use tidegate_dataplane::time::{Now, Started};
use tidegate_gateway::datagram::DatagramHead;
use tidegate_gateway::drops::TunnelDrop;
use tidegate_gateway::wireguard::{Device, Ends, Wires};
use tidegate_rules::SecretKey;
use tidegate_xdp::process_port::{FarEnd, ProcessPort};
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;

/// Interval at which the WireGuard peers' timers are checked.
const TICK: Duration = Duration::from_millis(100);

/// This node's WireGuard gateway. Spawn `serve` to process datagrams and timers, call `start` to create the
/// device, and configure it through `change`.
pub struct WireGuard {
    started: Started,
    running: Mutex<Option<Running>>,
    drops: Arc<DropCounts>,
    /// Notified when datagrams arrive or handshake work is pending.
    work: Notify,
    /// Sequence number of the latest change to the WireGuard device's state that must be replicated to other
    /// nodes.
    changes: watch::Sender<u64>,
}

struct Running {
    device: Device,
    rings: Rings,
}

/// Exclusive access to the device. Dropping it wakes the workers and tasks that have new work.
pub(crate) struct Batch<'a> {
    of: &'a WireGuard,
    running: MutexGuard<'a, Option<Running>>,
    now: Now,
}

/// Returns the wall-clock time, for the timestamps in handshake initiations.
#[expect(clippy::disallowed_methods, reason = "peers compare them with those of earlier starts")]
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl WireGuard {
    pub(crate) fn new(started: Started, drops: Arc<DropCounts>) -> WireGuard {
        WireGuard {
            started,
            running: Mutex::default(),
            drops,
            work: Notify::new(),
            changes: watch::Sender::default(),
        }
    }

    /// Creates a device with this key and no peers, replacing any previous one. `inner` is the port shared by
    /// all tunnels for plaintext packets, and `outer` carries WireGuard's datagrams.
    pub fn start(&self, private_key: SecretKey, inner: Arc<ProcessPort>, outer: Arc<ProcessPort>) {
        let random = SystemRandom::new();
        // Keys must never be generated without the kernel's randomness, which is available from early boot.
        let draw = move |bytes: &mut [u8]| random.fill(bytes).expect("the kernel gives random numbers");
        let (device, rings) =
            (Device::new(private_key, Box::new(draw)), Rings::new(inner, outer, self.drops.clone()));
        *lock(&self.running) = Some(Running { device, rings });
    }

    /// Removes and returns the device.
    pub fn stop(&self) -> Option<Device> {
        lock(&self.running).take().map(|running| running.device)
    }

    pub(crate) fn batch(&self) -> Option<Batch<'_>> {
        let running = lock(&self.running);
        running.is_some().then(|| Batch { of: self, running, now: self.started.reading() })
    }

    /// Calls `change` on the device, or returns `None` if there is no device.
    pub fn change<T>(&self, change: impl FnOnce(&mut Device, Now) -> T) -> Option<T> {
        let mut batch = self.batch()?;
        Some(change(&mut batch.running.as_mut()?.device, batch.now))
    }

    /// Calls `look` with read access to the device, or returns `None` if there is no device.
    pub fn look<T>(&self, look: impl FnOnce(&Device, Now) -> T) -> Option<T> {
        Some(look(&lock(&self.running).as_ref()?.device, self.started.reading()))
    }

    /// Returns a receiver that is notified when there are changes to replicate.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Processes incoming datagrams, handshakes and timers. Never returns.
    pub async fn serve(self: Arc<Self>, port: Arc<ProcessPort>) {
        let (mut tick, mut room) = (tokio::time::interval(TICK), vec![0; PACKET_MAX]);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = tick.tick() => self.tick(),
                () = self.work.notified() => {}
            }
            if self.pass(&port, &mut room) {
                self.work.notify_one();
            }
            // Yield to the tasks that send packets to peers.
            tokio::task::yield_now().await;
        }
    }

    fn tick(&self) {
        if let Some(mut batch) = self.batch()
            && let Some(Running { device, rings }) = batch.running.as_mut()
        {
            device.tick(batch.now, unix_ms(), rings);
        }
    }

    /// Processes one batch of datagrams from each worker and one handshake step, using `room` as the buffer.
    /// Returns true if more datagrams may be queued.
    fn pass(&self, port: &ProcessPort, room: &mut [u8]) -> bool {
        let mut batch = Batch { of: self, running: lock(&self.running), now: self.started.reading() };
        let mut has_more = false;
        for worker in 0..port.workers() {
            let take = |_| port.receive(worker, room).map(|length| batch.receive(&mut room[..length]));
            has_more |= (0..BATCH).map_while(take).count() == BATCH;
        }
        if let Some(Running { device, rings }) = batch.running.as_mut() {
            device.work(batch.now, rings);
        }
        has_more
    }
}

impl Batch<'_> {
    /// Sends a packet to the peer that owns its destination address. Returns false if no peer does.
    pub(crate) fn send(&mut self, packet: &[u8]) -> bool {
        self.running.as_mut().is_some_and(|Running { device, rings }| device.send(packet, self.now, rings))
    }

    fn receive(&mut self, packet: &mut [u8]) {
        let Some(Running { device, rings }) = self.running.as_mut() else {
            return self.of.drops.count(TunnelDrop::NoKeys);
        };
        match DatagramHead::read(packet) {
            Some((head, payload)) => {
                device.receive(
                    Ends { local: head.dst, remote: head.src },
                    &mut packet[payload],
                    self.now,
                    rings,
                );
            }
            None => rings.dropped(TunnelDrop::Malformed),
        }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        let Some(Running { device, rings }) = self.running.as_mut() else { return };
        rings.flush();
        if device.has_work() {
            self.of.work.notify_one();
        }
        self.of.changes.send_if_modified(|told| std::mem::replace(told, device.changes()) != *told);
    }
}

impl FarEnd for WireGuard {
    fn has_packets(&self, _: usize) {
        self.work.notify_one();
    }

    /// Does nothing: packets are dropped when the worker's queue is full, as on any link.
    fn has_room(&self, _: usize) {}
}
