//! WireGuard peers for labs: Debian's `wireguard-go`, and in-process peers driven by a test or benchmark.

use std::net::{SocketAddr, SocketAddrV4};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tidegate_util::unix_ms;

use ring::rand::{SecureRandom, SystemRandom};
use tidegate_dataplane::time::Now;
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_gateway::wireguard::{Device, DeviceOutput, UdpEndpoints, public_key};
use tidegate_rules::{PresharedKey, PublicKey, SecretKey, TUNNEL_MTU, WireGuardEndpoint, WireGuardPeer};

use crate::LabError;
use crate::sys::{Netns, ProcessId, run_in, write_file};

/// The endpoint of a lab's WireGuard gateway.
pub const WIREGUARD_ENDPOINT: SocketAddr =
    SocketAddr::V4(SocketAddrV4::new(std::net::Ipv4Addr::new(10, 81, 1, 254), 51_820));
/// Timeout for starting or stopping `wireguard-go`. It only guards against a hang.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A WireGuard key pair.
#[derive(Clone)]
pub struct PeerKeys {
    pub private: SecretKey,
    pub public: PublicKey,
}

impl PeerKeys {
    /// Generates a random key pair.
    pub fn new() -> Result<PeerKeys, LabError> {
        let random_bytes = ring::rand::generate(&SystemRandom::new());
        let private =
            SecretKey(random_bytes.map_err(|_| LabError::CheckFailed("no random numbers".into()))?.expose());
        Ok(PeerKeys { public: public_key(&private), private })
    }

    /// Returns a `[[wireguard.peer]]` table for this key pair. The caller may append more settings.
    pub fn peer_toml(&self, name: &str, allowed_ips: &str) -> String {
        format!(
            "\n[[wireguard.peer]]\nname = \"{name}\"\npublic_key = \"{}\"\nallowed = \"{allowed_ips}\"\n",
            self.public
        )
    }
}

/// A running `wireguard-go` process, used whether or not the kernel supports WireGuard. Dropping it stops the
/// process.
pub struct WireGuardGo {
    child: Child,
    netns: Netns,
    /// Name of the network device.
    pub device: String,
}

impl WireGuardGo {
    /// Returns a device name that is unique on this machine, because all instances keep their control sockets
    /// in one directory.
    pub fn unique_device_name() -> String {
        static NEXT_DEVICE_NUMBER: AtomicU32 = AtomicU32::new(0);
        format!("tg{}w{}", std::process::id(), NEXT_DEVICE_NUMBER.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts `wireguard-go` with the `wg-quick` configuration text `config`, which must have neither `DNS` nor
    /// a default route. The configuration file for `wg` is written to `config_dir`.
    pub fn start(netns: &Netns, config_dir: &Path, config: &str) -> Result<WireGuardGo, LabError> {
        let device = WireGuardGo::unique_device_name();
        let mut command = netns.command("wireguard-go");
        command
            .args(["--foreground", &device])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child =
            command.spawn().map_err(|source| LabError::ProgramMissing { program: "ip".into(), source })?;
        let (instance, start) = (WireGuardGo { child, netns: netns.clone(), device }, Instant::now());
        // Do not poll with `wg`. It deletes a socket that is bound but not yet listening, and `wireguard-go`
        // exits when its socket is deleted.
        let socket: String = format!("/var/run/wireguard/{}.sock", instance.device);
        while let Err(error) = UnixStream::connect(&socket) {
            if start.elapsed() > START_STOP_TIMEOUT {
                return Err(LabError::CheckFailed(format!(
                    "wireguard-go does not start (`make setup` installs it): {error}"
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let values = |key: &'static str| {
            config
                .lines()
                .filter_map(move |line| line.strip_prefix(key)?.strip_prefix(" = "))
                .flat_map(|all| all.split(", "))
        };
        let wg_lines = config.lines().filter(|line| !line.starts_with("Address") && !line.starts_with("MTU"));
        let path = config_dir.join(format!("{}.conf", instance.device));
        write_file(&path, &wg_lines.collect::<Vec<_>>().join("\n"))?;
        instance.wg("setconf", &[&path.display().to_string()])?;
        let device = &instance.device;
        values("Address")
            .try_for_each(|it| netns.ip(&format!("address add {it} dev {device} nodad")).map(drop))?;
        netns.ip(&format!("link set {device} mtu {} up", values("MTU").next().unwrap_or("1280")))?;
        values("AllowedIPs")
            .try_for_each(|it| netns.ip(&format!("route add {it} dev {device}")).map(drop))?;
        Ok(instance)
    }

    /// Runs a `wg` subcommand on the device and returns its standard output.
    pub fn wg(&self, subcommand: &str, arguments: &[&str]) -> Result<String, LabError> {
        let output = run_in(Some(&self.netns), "wg", &[&[subcommand, &self.device], arguments].concat())?;
        if output.success {
            Ok(output.stdout)
        } else {
            Err(LabError::CheckFailed(format!("wg {subcommand}: {}", output.stderr)))
        }
    }

    /// Returns the process, or `None` if it has exited.
    pub fn process(&self) -> Option<ProcessId> {
        ProcessId::from_pid(self.child.id() as i32)
    }
}

impl Drop for WireGuardGo {
    fn drop(&mut self) {
        if let Some(process) = self.process() {
            process.stop(START_STOP_TIMEOUT);
        }
        // The process may already have exited.
        let _ = self.child.wait();
    }
}

/// An in-process peer built on Tidegate's own WireGuard code, with no network device or socket. Used by tests
/// that need thousands of peers or that replay messages.
pub struct InProcessPeer {
    device: Device,
    started_at: Instant,
    output: DatagramCollector,
}

/// Collects the datagrams to send to the gateway.
#[derive(Default)]
struct DatagramCollector(Vec<Vec<u8>>);

impl DeviceOutput for DatagramCollector {
    fn send_datagram(&mut self, _: UdpEndpoints, _: u8, datagram: &[u8]) -> bool {
        self.0.push(datagram.to_vec());
        true
    }

    fn deliver_decrypted(&mut self, _: usize, _: &[u8]) -> bool {
        true
    }

    fn count_drop(&mut self, _: TunnelDropReason) {}
}

/// The local address is a placeholder, because the caller's socket determines the real one.
const GATEWAY_ENDPOINTS: UdpEndpoints =
    UdpEndpoints { local: WIREGUARD_ENDPOINT, remote: WIREGUARD_ENDPOINT };

impl InProcessPeer {
    /// Creates a peer that routes all packets to the gateway with the given public key. It initiates a
    /// handshake on the first [`InProcessPeer::tick`].
    pub fn new(keys: &PeerKeys, gateway_key: PublicKey) -> InProcessPeer {
        let random = SystemRandom::new();
        let fill_random =
            move |bytes: &mut [u8]| random.fill(bytes).expect("the kernel gives random numbers");
        let mut device = Device::new(keys.private.clone(), Box::new(fill_random));
        let peer = WireGuardPeer {
            name: "gateway".into(),
            public_key: gateway_key,
            preshared_key: PresharedKey::None,
            allowed_ips: vec![ipnet::Ipv4Net::default().into()],
            endpoint: Some(WireGuardEndpoint::Address(WIREGUARD_ENDPOINT)),
            keepalive_s: 25,
            zone: "".into(),
            mtu: TUNNEL_MTU,
        };
        device.set_peers(&[Arc::new(peer)], Now(0));
        device.set_resolved_endpoints(&gateway_key, vec![GATEWAY_ENDPOINTS], Now(0));
        device.activate(Now(0), unix_ms());
        InProcessPeer { device, started_at: Instant::now(), output: DatagramCollector::default() }
    }

    /// Runs `action` on the device, finishes any pending work, and returns the resulting datagrams.
    fn with_device(&mut self, action: impl FnOnce(&mut Device, Now, &mut DatagramCollector)) -> Vec<Vec<u8>> {
        let now = Now(self.started_at.elapsed().as_millis() as u64);
        action(&mut self.device, now, &mut self.output);
        while self.device.has_handshake_work() {
            self.device.run_handshake_step(now, &mut self.output);
        }
        std::mem::take(&mut self.output.0)
    }

    /// Runs the timers and returns the datagrams to send.
    pub fn tick(&mut self) -> Vec<Vec<u8>> {
        self.with_device(|device, now, output| device.run_timers(now, unix_ms(), output))
    }

    /// Passes an IP packet into the tunnel and returns the datagrams to send.
    pub fn send(&mut self, packet: &[u8]) -> Vec<Vec<u8>> {
        self.with_device(|device, now, output| _ = device.send_packet(packet, now, output))
    }

    /// Processes a datagram from the gateway and returns the datagrams to send.
    pub fn receive(&mut self, datagram: &mut [u8]) -> Vec<Vec<u8>> {
        self.with_device(|device, now, output| {
            device.receive_datagram(GATEWAY_ENDPOINTS, 0, datagram, now, output)
        })
    }

    /// Returns the time of the latest completed handshake, even if its keys have expired.
    pub fn last_handshake(&self) -> Option<Now> {
        self.device.peer_statuses().next()?.latest_handshake
    }
}
