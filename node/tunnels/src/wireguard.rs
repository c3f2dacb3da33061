//! WireGuard's device between the workers. Whoever has packets for it locks it once for a batch, so one thread at a time
//! encrypts.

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

/// How often the timers of peers run.
const TICK: Duration = Duration::from_millis(100);

/// The tunnels of WireGuard on this node.
pub struct WireGuard {
    started: Started,
    running: Mutex<Option<Running>>,
    drops: Arc<DropCounts>,
    /// Datagrams have come, or a handshake is to be made.
    work: Notify,
    /// The number of the newest change that other nodes have to hear of.
    changes: watch::Sender<u64>,
}

struct Running {
    device: Device,
    rings: Rings,
}

/// The device for a while. At its end all are woken for whom there is something.
pub(crate) struct Batch<'a> {
    of: &'a WireGuard,
    running: MutexGuard<'a, Option<Running>>,
    now: Now,
}

/// The machine's clock, for the timestamps of initiations.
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

    /// Has a device with this key from now on, without peers. `inner` is the port of all tunnels, `outer` its own.
    pub fn start(&self, private_key: SecretKey, inner: Arc<ProcessPort>, outer: Arc<ProcessPort>) {
        let random = SystemRandom::new();
        // Without the kernel's random numbers no key may be made; it has them from soon after its start.
        let draw = move |bytes: &mut [u8]| random.fill(bytes).expect("the kernel gives random numbers");
        let (device, rings) =
            (Device::new(private_key, Box::new(draw)), Rings::new(inner, outer, self.drops.clone()));
        *lock(&self.running) = Some(Running { device, rings });
    }

    /// Has none any more, and returns the one that it had.
    pub fn stop(&self) -> Option<Device> {
        lock(&self.running).take().map(|running| running.device)
    }

    pub(crate) fn batch(&self) -> Option<Batch<'_>> {
        let running = lock(&self.running);
        running.is_some().then(|| Batch { of: self, running, now: self.started.reading() })
    }

    /// Changes the device, if there is one.
    pub fn change<T>(&self, change: impl FnOnce(&mut Device, Now) -> T) -> Option<T> {
        let mut batch = self.batch()?;
        Some(change(&mut batch.running.as_mut()?.device, batch.now))
    }

    /// Looks at it.
    pub fn look<T>(&self, look: impl FnOnce(&Device, Now) -> T) -> Option<T> {
        Some(look(&lock(&self.running).as_ref()?.device, self.started.reading()))
    }

    /// A way to wait until other nodes have something to hear of.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Takes what comes by the port, makes handshakes and runs timers. Never ends.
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
            // What is for peers has its turn.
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

    /// A batch of each worker, and one step of a handshake; `true`: more datagrams may wait.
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
    /// Sends a packet to the peer that has its destination; `false`: none has.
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

    /// Packets are dropped when a worker has no room, as on any link.
    fn has_room(&self, _: usize) {}
}
