//! Peers of WireGuard in a lab: Debian's `wireguard-go`, and those that a test or a bench plays itself.

use std::net::{SocketAddr, SocketAddrV4};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ring::rand::{SecureRandom, SystemRandom};
use tidegate_dataplane::time::Now;
use tidegate_gateway::drops::TunnelDrop;
use tidegate_gateway::wireguard::{Device, Ends, Wires, public_key};
use tidegate_rules::{Endpoint, PresharedKey, PublicKey, SecretKey, TUNNEL_MTU, WireGuardPeer};

use crate::LabError;
use crate::sys::{Netns, ProcessId, run_in, write_file};

/// Where peers reach the gateway of a lab.
pub const WIREGUARD_AT: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(std::net::Ipv4Addr::new(10, 81, 1, 254), 51_820));
/// How long `wireguard-go` may take to begin, and to end: it only ends a hang.
const PATIENCE: Duration = Duration::from_secs(30);

/// The keys of one side.
#[derive(Clone)]
pub struct PeerKeys {
    /// The private one.
    pub private: SecretKey,
    /// The public one.
    pub public: PublicKey,
}

impl PeerKeys {
    /// New ones.
    pub fn new() -> Result<PeerKeys, LabError> {
        let drawn = ring::rand::generate(&SystemRandom::new());
        let private = SecretKey(drawn.map_err(|_| LabError::Check("no random numbers".into()))?.expose());
        Ok(PeerKeys { public: public_key(&private), private })
    }

    /// The policy's table of a peer with these keys. More of its keys may follow.
    pub fn table(&self, name: &str, allowed: &str) -> String {
        format!(
            "\n[[wireguard.peer]]\nname = \"{name}\"\npublic_key = \"{}\"\nallowed = \"{allowed}\"\n",
            self.public
        )
    }
}

/// A `wireguard-go` with its device, whatever the kernel has. Goes when it is dropped.
pub struct StockWireGuard {
    child: Child,
    netns: Netns,
    /// Its device.
    pub device: String,
}

impl StockWireGuard {
    /// A name for a device. The sockets of all that run on the machine are in one folder.
    pub fn new_name() -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        format!("tg{}w{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts one by a file as `wg-quick` takes it, without `DNS` and without a default route. What `wg` reads is kept in `folder`.
    pub fn start(netns: &Netns, folder: &Path, file: &str) -> Result<StockWireGuard, LabError> {
        let device = StockWireGuard::new_name();
        let mut command = netns.command("wireguard-go");
        command
            .args(["--foreground", &device])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = command.spawn().map_err(|source| LabError::Missing { program: "ip".into(), source })?;
        let (started, began) = (StockWireGuard { child, netns: netns.clone(), device }, Instant::now());
        while let Err(error) = started.wg("show", &[]) {
            if began.elapsed() > PATIENCE {
                return Err(LabError::Check(format!(
                    "wireguard-go does not start (`make setup` installs it): {error}"
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let values = |key: &'static str| {
            file.lines()
                .filter_map(move |line| line.strip_prefix(key)?.strip_prefix(" = "))
                .flat_map(|all| all.split(", "))
        };
        let of_wg = file.lines().filter(|line| !line.starts_with("Address") && !line.starts_with("MTU"));
        let path = folder.join(format!("{}.conf", started.device));
        write_file(&path, &of_wg.collect::<Vec<_>>().join("\n"))?;
        started.wg("setconf", &[&path.display().to_string()])?;
        let device = &started.device;
        values("Address")
            .try_for_each(|it| netns.ip(&format!("address add {it} dev {device} nodad")).map(drop))?;
        netns.ip(&format!("link set {device} mtu {} up", values("MTU").next().unwrap_or("1280")))?;
        values("AllowedIPs")
            .try_for_each(|it| netns.ip(&format!("route add {it} dev {device}")).map(drop))?;
        Ok(started)
    }

    /// Runs `wg` for its device, and returns what that prints.
    pub fn wg(&self, verb: &str, arguments: &[&str]) -> Result<String, LabError> {
        let ran = run_in(Some(&self.netns), "wg", &[&[verb, &self.device], arguments].concat())?;
        if ran.success { Ok(ran.stdout) } else { Err(LabError::Check(format!("wg {verb}: {}", ran.stderr))) }
    }

    /// Its process, while that runs.
    pub fn process(&self) -> Option<ProcessId> {
        ProcessId::of(self.child.id() as i32)
    }
}

impl Drop for StockWireGuard {
    fn drop(&mut self) {
        if let Some(process) = self.process() {
            process.stop(PATIENCE);
        }
        // It may have ended by itself.
        let _ = self.child.wait();
    }
}

/// A peer without device or socket, by the product's own code: where thousands are needed, or messages to send again.
pub struct PlayedPeer {
    device: Device,
    began: Instant,
    out: Sent,
}

/// Datagrams for the gateway.
#[derive(Default)]
struct Sent(Vec<Vec<u8>>);

impl Wires for Sent {
    fn send(&mut self, _: Ends, datagram: &[u8]) -> bool {
        self.0.push(datagram.to_vec());
        true
    }

    fn deliver(&mut self, _: usize, _: &[u8]) -> bool {
        true
    }

    fn dropped(&mut self, _: TunnelDrop) {}
}

/// Its own end is its socket's business.
const ENDS: Ends = Ends { local: WIREGUARD_AT, remote: WIREGUARD_AT };

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl PlayedPeer {
    /// One that calls the gateway with that key at its first [`PlayedPeer::tick`], and sends all packets to it.
    pub fn new(keys: &PeerKeys, gateway: PublicKey) -> PlayedPeer {
        let random = SystemRandom::new();
        let draw = move |bytes: &mut [u8]| random.fill(bytes).expect("the kernel gives random numbers");
        let mut device = Device::new(keys.private.clone(), Box::new(draw));
        let peer = WireGuardPeer {
            name: "gateway".into(),
            public_key: gateway,
            preshared_key: PresharedKey::None,
            allowed: vec![ipnet::Ipv4Net::default().into()],
            endpoint: Some(Endpoint::Address(WIREGUARD_AT)),
            keepalive_s: 25,
            zone: "".into(),
            mtu: TUNNEL_MTU,
        };
        device.go_by(&[Arc::new(peer)], Now(0));
        device.found(&gateway, vec![ENDS], Now(0));
        device.take_over(Now(0), unix_ms());
        PlayedPeer { device, began: Instant::now(), out: Sent::default() }
    }

    /// Does something, and returns the datagrams that come of it.
    fn act(&mut self, act: impl FnOnce(&mut Device, Now, &mut Sent)) -> Vec<Vec<u8>> {
        let now = Now(self.began.elapsed().as_millis() as u64);
        act(&mut self.device, now, &mut self.out);
        while self.device.has_work() {
            self.device.work(now, &mut self.out);
        }
        std::mem::take(&mut self.out.0)
    }

    /// Runs its timers.
    pub fn tick(&mut self) -> Vec<Vec<u8>> {
        self.act(|device, now, out| device.tick(now, unix_ms(), out))
    }

    /// Sends an IP packet.
    pub fn send(&mut self, packet: &[u8]) -> Vec<Vec<u8>> {
        self.act(|device, now, out| _ = device.send(packet, now, out))
    }

    /// Takes a datagram of the gateway.
    pub fn receive(&mut self, datagram: &mut [u8]) -> Vec<Vec<u8>> {
        self.act(|device, now, out| device.receive(ENDS, datagram, now, out))
    }

    /// When the keys were made that it sends with.
    pub fn handshake(&self) -> Option<Now> {
        self.device.peers().next()?.handshake
    }
}
