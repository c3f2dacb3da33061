//! WireGuard peers for labs: Debian's `wireguard-go`, and in-process peers driven by a test or benchmark.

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

/// The endpoint of a lab's WireGuard gateway.
pub const WIREGUARD_AT: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(std::net::Ipv4Addr::new(10, 81, 1, 254), 51_820));
/// Timeout for starting or stopping `wireguard-go`. It only guards against a hang.
const PATIENCE: Duration = Duration::from_secs(30);

/// A WireGuard key pair.
#[derive(Clone)]
pub struct PeerKeys {
    pub private: SecretKey,
    pub public: PublicKey,
}

impl PeerKeys {
    /// Generates a random key pair.
    pub fn new() -> Result<PeerKeys, LabError> {
        let drawn = ring::rand::generate(&SystemRandom::new());
        let private = SecretKey(drawn.map_err(|_| LabError::Check("no random numbers".into()))?.expose());
        Ok(PeerKeys { public: public_key(&private), private })
    }

    /// Returns a `[[wireguard.peer]]` table for this key pair. The caller may append more settings.
    pub fn table(&self, name: &str, allowed: &str) -> String {
        format!(
            "\n[[wireguard.peer]]\nname = \"{name}\"\npublic_key = \"{}\"\nallowed = \"{allowed}\"\n",
            self.public
        )
    }
}

/// A running `wireguard-go` process, used whether or not the kernel supports WireGuard. Dropping it stops the
/// process.
pub struct StockWireGuard {
    child: Child,
    netns: Netns,
    /// Name of the network device.
    pub device: String,
}

impl StockWireGuard {
    /// Returns a device name that is unique on this machine, because all instances keep their control sockets
    /// in one directory.
    pub fn new_name() -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        format!("tg{}w{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts `wireguard-go` with the `wg-quick` configuration text `file`, which must have neither `DNS` nor
    /// a default route. The configuration file for `wg` is written to `folder`.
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

    /// Runs a `wg` subcommand on the device and returns its standard output.
    pub fn wg(&self, verb: &str, arguments: &[&str]) -> Result<String, LabError> {
        let ran = run_in(Some(&self.netns), "wg", &[&[verb, &self.device], arguments].concat())?;
        if ran.success { Ok(ran.stdout) } else { Err(LabError::Check(format!("wg {verb}: {}", ran.stderr))) }
    }

    /// Returns the process, or `None` if it has exited.
    pub fn process(&self) -> Option<ProcessId> {
        ProcessId::of(self.child.id() as i32)
    }
}

impl Drop for StockWireGuard {
    fn drop(&mut self) {
        if let Some(process) = self.process() {
            process.stop(PATIENCE);
        }
        // The process may already have exited.
        let _ = self.child.wait();
    }
}

/// An in-process peer built on Tidegate's own WireGuard code, with no network device or socket. Used by tests
/// that need thousands of peers or that replay messages.
pub struct PlayedPeer {
    device: Device,
    began: Instant,
    out: Sent,
}

/// Collects the datagrams to send to the gateway.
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

/// The local address is a placeholder, because the caller's socket determines the real one.
const ENDS: Ends = Ends { local: WIREGUARD_AT, remote: WIREGUARD_AT };

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl PlayedPeer {
    /// Creates a peer that routes all packets to the gateway with the given public key. It initiates a
    /// handshake on the first [`PlayedPeer::tick`].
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

    /// Runs `act` on the device, finishes any pending work, and returns the resulting datagrams.
    fn act(&mut self, act: impl FnOnce(&mut Device, Now, &mut Sent)) -> Vec<Vec<u8>> {
        let now = Now(self.began.elapsed().as_millis() as u64);
        act(&mut self.device, now, &mut self.out);
        while self.device.has_work() {
            self.device.work(now, &mut self.out);
        }
        std::mem::take(&mut self.out.0)
    }

    /// Runs the timers and returns the datagrams to send.
    pub fn tick(&mut self) -> Vec<Vec<u8>> {
        self.act(|device, now, out| device.tick(now, unix_ms(), out))
    }

    /// Passes an IP packet into the tunnel and returns the datagrams to send.
    pub fn send(&mut self, packet: &[u8]) -> Vec<Vec<u8>> {
        self.act(|device, now, out| _ = device.send(packet, now, out))
    }

    /// Processes a datagram from the gateway and returns the datagrams to send.
    pub fn receive(&mut self, datagram: &mut [u8]) -> Vec<Vec<u8>> {
        self.act(|device, now, out| device.receive(ENDS, datagram, now, out))
    }

    /// Returns the time of the handshake that produced the current sending keys.
    pub fn handshake(&self) -> Option<Now> {
        self.device.peers().next()?.handshake
    }
}
