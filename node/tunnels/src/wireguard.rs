//! Connects the WireGuard device to the workers. A task locks the device once per batch, so only one thread
//! encrypts at a time. Handshakes are computed on another thread, which does not hold the lock meanwhile.

use crate::rings::{DropCounts, GatewayRings, MAX_BATCH_PACKETS, MAX_WORKER_PACKET_BYTES};
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_dataplane::time::{Now, UptimeClock};
use tidegate_gateway::datagram::DatagramHeader;
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_gateway::wireguard::{Device, FinishedHandshakeJob, HandshakeJob, UdpEndpoints, is_initiation};
use tidegate_rules::SecretKey;
use tidegate_util::{lock, unix_ms};
use tidegate_xdp::process_port::{FarEndWaker, InProcessPort};
use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;

/// Interval at which the WireGuard peers' timers are checked.
const PEER_TIMER_INTERVAL: Duration = Duration::from_millis(100);

/// This node's WireGuard gateway. Spawn `serve` to process datagrams and timers, call `start` to create the
/// device, and configure it through `with_device_mut`.
pub struct WireGuardGateway {
    clock: UptimeClock,
    running_device: Mutex<Option<RunningDevice>>,
    /// Held while waiting for `running_device`. A mutex is not fair, so a busy data task would otherwise
    /// reacquire the device before the handshake thread has woken up.
    turnstile: Mutex<()>,
    drop_counts: Arc<DropCounts>,
    /// Notified when datagrams arrive.
    work_pending: Notify,
    handshakes_pending: Notify,
    /// Sequence number of the latest change to the WireGuard device's state that must be replicated to other
    /// nodes.
    replicated_state_change_seq: watch::Sender<u64>,
}

struct RunningDevice {
    device: Device,
    rings: GatewayRings,
}

/// Exclusive access to the device. Dropping it wakes the workers and tasks that have new work.
pub(crate) struct DeviceGuard<'a> {
    gateway: &'a WireGuardGateway,
    running_device: MutexGuard<'a, Option<RunningDevice>>,
    now: Now,
}

impl WireGuardGateway {
    pub(crate) fn new(clock: UptimeClock, drop_counts: Arc<DropCounts>) -> WireGuardGateway {
        WireGuardGateway {
            clock,
            running_device: Mutex::default(),
            turnstile: Mutex::default(),
            drop_counts,
            work_pending: Notify::new(),
            handshakes_pending: Notify::new(),
            replicated_state_change_seq: watch::Sender::default(),
        }
    }

    /// Creates a device with this key and no peers, replacing any previous one. `inner` is the port shared by
    /// all tunnels for plaintext packets, and `outer` carries WireGuard's datagrams.
    pub fn start_device(&self, private_key: SecretKey, inner: Arc<InProcessPort>, outer: Arc<InProcessPort>) {
        let random = SystemRandom::new();
        // Keys must never be generated without the kernel's randomness, which is available from early boot.
        let fill_random =
            move |bytes: &mut [u8]| random.fill(bytes).expect("the kernel gives random numbers");
        let (device, rings) = (
            Device::new(private_key, Box::new(fill_random)),
            GatewayRings::new(inner, outer, self.drop_counts.clone()),
        );
        *self.lock_running_device() = Some(RunningDevice { device, rings });
    }

    /// Removes and returns the device.
    pub fn stop_device(&self) -> Option<Device> {
        self.lock_running_device().take().map(|running| running.device)
    }

    fn lock_running_device(&self) -> MutexGuard<'_, Option<RunningDevice>> {
        let _turn: MutexGuard<'_, ()> = lock(&self.turnstile);
        lock(&self.running_device)
    }

    pub(crate) fn lock_device(&self) -> Option<DeviceGuard<'_>> {
        let running_device = self.lock_running_device();
        running_device.is_some().then(|| DeviceGuard { gateway: self, running_device, now: self.clock.now() })
    }

    /// Calls `update` on the device, or returns `None` if there is no device.
    pub fn with_device_mut<T>(&self, update: impl FnOnce(&mut Device, Now) -> T) -> Option<T> {
        let mut guard = self.lock_device()?;
        Some(update(&mut guard.running_device.as_mut()?.device, guard.now))
    }

    /// Calls `read` with read access to the device, or returns `None` if there is no device.
    pub fn with_device<T>(&self, read: impl FnOnce(&Device, Now) -> T) -> Option<T> {
        Some(read(&self.lock_running_device().as_ref()?.device, self.clock.now()))
    }

    /// Returns a receiver that is notified when there are changes to replicate.
    pub fn subscribe_replicated_state_changes(&self) -> watch::Receiver<u64> {
        self.replicated_state_change_seq.subscribe()
    }

    /// Processes incoming datagrams, handshakes and timers. Never returns.
    pub async fn serve(self: Arc<Self>, port: Arc<InProcessPort>) {
        tokio::join!(self.serve_datagrams_and_timers(&port), self.clone().serve_handshakes());
    }

    /// Runs handshake jobs on a thread of the runtime's blocking pool, one at a time. Never returns.
    async fn serve_handshakes(self: Arc<Self>) {
        loop {
            self.handshakes_pending.notified().await;
            let gateway: Arc<WireGuardGateway> = self.clone();
            // A panic is reported by the panic hook, and loses only one handshake.
            let _ = tokio::task::spawn_blocking(move || gateway.run_handshake_jobs()).await;
        }
    }

    /// Runs handshake jobs until the device's queues are empty.
    fn run_handshake_jobs(&self) {
        let mut finished: Option<FinishedHandshakeJob> = None;
        while let Some(job) = self.commit_and_take_handshake_job(finished) {
            finished = Some(job.run());
        }
    }

    /// Commits the previous job and takes the next one. The device is locked only during this call.
    fn commit_and_take_handshake_job(&self, finished: Option<FinishedHandshakeJob>) -> Option<HandshakeJob> {
        let mut guard: DeviceGuard<'_> = self.lock_device()?;
        let now: Now = guard.now;
        let running: &mut RunningDevice = guard.running_device.as_mut()?;
        finished
            .and_then(|finished| running.device.commit_handshake_job(finished, now, &mut running.rings))
            .or_else(|| running.device.take_handshake_job(now, &mut running.rings))
    }

    async fn serve_datagrams_and_timers(&self, port: &InProcessPort) {
        let (mut tick, mut buffer) =
            (tokio::time::interval(PEER_TIMER_INTERVAL), vec![0; MAX_WORKER_PACKET_BYTES]);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = tick.tick() => self.run_peer_timers(),
                () = self.work_pending.notified() => {}
            }
            if self.process_datagram_batch(port, &mut buffer) {
                self.work_pending.notify_one();
            }
            // Yield to the tasks that send packets to peers.
            tokio::task::yield_now().await;
        }
    }

    fn run_peer_timers(&self) {
        if let Some(mut guard) = self.lock_device()
            && let Some(RunningDevice { device, rings }) = guard.running_device.as_mut()
        {
            rings.expire(guard.now);
            device.run_timers(guard.now, unix_ms(), rings);
        }
    }

    /// Processes one batch of datagrams from each worker. Returns true if more datagrams may be queued.
    fn process_datagram_batch(&self, port: &InProcessPort, buffer: &mut [u8]) -> bool {
        let mut guard =
            DeviceGuard { gateway: self, running_device: self.lock_running_device(), now: self.clock.now() };
        let mut has_more = false;
        for worker in 0..port.worker_count() {
            let receive_one =
                |_| port.receive(worker, buffer).map(|length| guard.receive(&mut buffer[..length]));
            has_more |= (0..MAX_BATCH_PACKETS).map_while(receive_one).count() == MAX_BATCH_PACKETS;
        }
        has_more
    }
}

impl DeviceGuard<'_> {
    /// Sends a packet to the peer that owns its destination address. Returns false if no peer does.
    pub(crate) fn send(&mut self, packet: &[u8]) -> bool {
        self.running_device
            .as_mut()
            .is_some_and(|RunningDevice { device, rings }| device.send_packet(packet, self.now, rings))
    }

    fn receive(&mut self, packet: &mut [u8]) {
        let Some(RunningDevice { device, rings }) = self.running_device.as_mut() else {
            return self.gateway.drop_counts.increment(TunnelDropReason::NoKeys);
        };
        match DatagramHeader::parse(packet) {
            Some((head, payload)) => {
                device.receive_datagram(
                    UdpEndpoints { local: head.dst, remote: head.src },
                    head.ecn,
                    &mut packet[payload],
                    self.now,
                    rings,
                );
            }
            None => {
                if let Some(mut reassembled) = rings.receive_fragment_or_error(packet, device, self.now) {
                    self.receive(&mut reassembled);
                }
            }
        }
    }
}

impl Drop for DeviceGuard<'_> {
    fn drop(&mut self) {
        let Some(RunningDevice { device, rings }) = self.running_device.as_mut() else { return };
        rings.flush();
        if device.has_handshake_work() {
            self.gateway.handshakes_pending.notify_one();
        }
        self.gateway.replicated_state_change_seq.send_if_modified(|published| {
            std::mem::replace(published, device.latest_change_seq()) != *published
        });
    }
}

impl FarEndWaker for WireGuardGateway {
    fn notify_packets_ready(&self, _: usize) {
        self.work_pending.notify_one();
    }

    /// Does nothing: packets are dropped when the worker's queue is full, as on any link.
    fn notify_space_available(&self, _: usize) {}

    /// Initiations can arrive faster than the gateway answers them with cookies, and must not crowd out data.
    fn is_low_priority(&self, packet: &[u8]) -> bool {
        DatagramHeader::parse(packet).is_some_and(|(_, payload)| is_initiation(&packet[payload]))
    }
}
