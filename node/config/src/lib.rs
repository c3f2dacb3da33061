//! `node.toml`: what this machine is to the cluster, its ports, its workers, its table.
//!
//! Nothing is read and then ignored: an unknown key is an error, and every error names its file,
//! line and column, and what to write instead. What comes out of [`load`] needs no further check.
#![forbid(unsafe_code)]

mod check;
mod check_cluster;
mod check_drill;
mod check_gateway;
mod check_ipfix;
mod check_log;
mod check_multicast;
mod check_notify;
mod check_ports;
mod check_ready;
mod name;
pub mod policy;
pub mod programs;
#[cfg(test)]
mod snapshots;

pub use check::host_name;
pub use check_ipfix::{ExportedSessions, IpfixConfig};

use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tidegate_api::files::read_utf8;
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::route::MulticastWay;
use tidegate_policy::diagnostic::{Diagnostic, render};
use tidegate_policy::report::Reporter;
use tidegate_policy::text::TextError;
use tidegate_policy::toml_repair::mend;
pub use tidegate_sync::cluster::Role;
use toml::de::DeTable;

/// Tables that are written `[[name]]`.
const LISTS: [&str; 4] = ["port", "multicast", "log.syslog", "log.ipfix"];

/// Largest configuration file.
const FILE_BYTES_MAX: usize = 4 << 20;

/// Capacity of the session table when none is written (J14).
pub const CAPACITY_DEFAULT: u32 = 262_144;
/// Least and most that `table.capacity` takes (J14).
pub const CAPACITY_RANGE: std::ops::RangeInclusive<u32> = 1_000..=50_000_000;
/// Where the control socket is when none is written.
pub const SOCKET_DEFAULT: &str = "/run/tidegate/control.sock";
/// Where a member keeps its identity, keys and Raft store when no other place is written.
pub const CLUSTER_DIRECTORY_DEFAULT: &str = "/var/lib/tidegate";
/// Port on which members reach one another when none is written (UDP).
pub const CLUSTER_PORT: u16 = 7400;
/// Most addresses of a member.
pub const CLUSTER_ADDRESSES_MAX: usize = 8;
/// Most workers of a node.
pub const WORKERS_MAX: u16 = 64;
/// Least and most frames of a worker's packet memory.
pub const FRAMES_RANGE: std::ops::RangeInclusive<u32> = 4_096..=4_194_304;
/// Most frames of all workers together.
pub const FRAMES_TOTAL_MAX: u32 = 4_194_304;
/// Least and most datagrams of the fragment cache, for the whole node.
pub const FRAGMENT_DATAGRAMS_RANGE: std::ops::RangeInclusive<u32> = 64..=262_144;
/// Least and most milliseconds that the fragments of a datagram may lie apart.
pub const FRAGMENT_TIMEOUT_MS_RANGE: std::ops::RangeInclusive<u32> = 100..=60_000;
/// Most frames that a worker has when none are written, however many sockets it has.
pub const FRAMES_UNWRITTEN_MAX: u32 = 65_536;

/// What `drill.allow` may name: `switchover`, and the faults.
pub const DRILL_WORDS: [&str; 8] =
    ["switchover", "exit", "freeze", "cut", "loss", "delay", "step-down", "fill"];

/// Files with secrets of the tunnel gateway, which only the daemon may read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GatewayFiles {
    /// The private key of its certificate (B8).
    pub key: Option<PathBuf>,
    /// What it shares with the RADIUS servers of the policy (B2).
    pub radius_secret: Option<PathBuf>,
    /// The private key of `[wireguard]`.
    pub wireguard_key: Option<PathBuf>,
}

/// A checked configuration.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    /// Where it was read from.
    pub file: PathBuf,
    /// The node's name.
    pub name: String,
    /// The node's number while it is in no cluster, from 1; a cluster gives its members theirs.
    pub node_id: u16,
    /// What it does. A witness has no ports, no workers and no policy of its own.
    pub role: Role,
    /// Membership in a cluster.
    pub cluster: ClusterConfig,
    /// Ports, in the order of the file; a port's place is its `PortId`.
    pub ports: Vec<PortConfig>,
    /// What is run when a redundancy group comes or goes.
    pub notify: Option<NotifyConfig>,
    /// How routers hear whether it can forward.
    pub ready: Option<ReadyConfig>,
    /// Secrets of the tunnel gateway.
    pub gateway: GatewayFiles,
    /// Ways of multicast groups (J13).
    pub multicast: Vec<MulticastConfig>,
    /// Worker threads.
    pub workers: WorkersConfig,
    /// Sessions that the table holds (J14).
    pub capacity: u32,
    /// Packet memory.
    pub frames: FramesConfig,
    /// The fragment cache.
    pub fragments: FragmentConfig,
    /// The express lane.
    pub express: ExpressMode,
    /// What drills may do to this node (`drill.allow`): words of [`DRILL_WORDS`].
    pub drill_allow: Vec<&'static str>,
    /// The control socket.
    pub control_socket: PathBuf,
    /// Group of this machine whose members may ask there, and change nothing.
    pub read_group: Option<String>,
    /// Where `/metrics` is served, if anywhere.
    pub metrics_listen: Option<SocketAddr>,
    /// Whether the status page may name people and hosts.
    pub show_names: bool,
    /// Log level.
    pub log_level: LogLevel,
    /// Log format.
    pub log_format: LogFormat,
    /// Records of flows on stderr in a second, at most.
    pub log_rate_per_s: u32,
    /// Servers that records of flows go to.
    pub syslog: Vec<SyslogConfig>,
    /// Collectors that flows are exported to.
    pub ipfix: Vec<IpfixConfig>,
    /// The policy file, relative paths taken from the configuration's folder. In force while the node is
    /// in no cluster, and the first revision of one that it founds.
    pub policy: Option<PathBuf>,
}

impl Config {
    /// Whether engines must tell of every session, for a collector.
    pub fn exports_all_sessions(&self) -> bool {
        self.ipfix.iter().any(|it| it.sessions == ExportedSessions::All)
    }
}

/// `[cluster]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterConfig {
    /// Identity, keys, certificates and Raft store.
    pub directory: PathBuf,
    /// Where it listens for other members; empty: on the addresses by which it founded or joined.
    pub listen: Vec<SocketAddr>,
}

/// One `[[port]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortConfig {
    /// Logical name.
    pub name: String,
    /// Zone that it belongs to.
    pub zone: String,
    /// Which network interface it is.
    pub select: Select,
    /// Whether frames may come with partial checksums.
    pub partial_checksums: PartialChecksumsConfig,
}

/// How a port finds its network interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Select {
    /// By name.
    Interface(String),
    /// The interface that has this address.
    Address(IpAddr),
    /// The interface that has an address in this prefix.
    Prefix(IpNet),
}

impl std::fmt::Display for Select {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Select::Interface(name) => write!(f, "interface {name}"),
            Select::Address(address) => write!(f, "address {address}"),
            Select::Prefix(prefix) => write!(f, "prefix {prefix}"),
        }
    }
}

/// One `[[multicast]]`: where packets to a group lead.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MulticastConfig {
    /// Their source; `None` for any.
    pub source: Option<IpAddr>,
    /// The group.
    pub group: IpAddr,
    /// The port that they come in by, and those that they leave by.
    pub way: MulticastWay,
}

/// `partial_checksums` of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartialChecksumsConfig {
    /// As the daemon finds best for the interface.
    Auto,
    /// Frames may carry only the pseudo-header sum: complete it.
    On,
    /// Every frame carries a full checksum.
    Off,
}

/// `[group.notify]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotifyConfig {
    /// A program and its arguments.
    pub command: Vec<String>,
    /// How long it may take.
    pub timeout_s: u32,
}

/// `[ready]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadyConfig {
    /// There while routers should send traffic to the node.
    pub file: PathBuf,
    /// How long a daemon that ends goes on forwarding without it.
    pub linger_s: u32,
}

/// `[workers]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkersConfig {
    /// How many.
    pub count: u16,
    /// The CPU of each, when written; otherwise the scheduler's choice.
    pub cpus: Option<Vec<u16>>,
    /// How long an idle worker looks before it sleeps, in microseconds.
    pub spin_us: u32,
    /// Whether CPUs that have just received packets are kept from halting.
    pub keep_awake: bool,
}

/// `[frames]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FramesConfig {
    /// Frames of each worker, when written; otherwise its sockets decide.
    pub per_worker: Option<u32>,
    /// Bytes of a frame, 2048 or 4096.
    pub size_bytes: u32,
    /// Whether sockets use zero-copy mode on the interfaces that can. It implies 4096-byte frames.
    pub zero_copy: bool,
}

/// `express.mode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpressMode {
    /// Packets of established sessions go by the express lane wherever both ports can.
    Auto,
    /// The same. On kernels before Linux 6.3, the far ends of veth pairs are taken to take redirected frames.
    On,
    /// Every packet goes through an engine.
    Off,
}

/// `log.level`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// `log.format`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// One readable line for each event.
    Text,
    /// One JSON object for each event.
    Json,
}

/// One `[[log.syslog]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyslogConfig {
    /// Its address.
    pub server: SocketAddr,
    /// How messages travel.
    pub transport: Transport,
    /// Facility number (RFC 5424 section 6.2.1).
    pub facility: u8,
    /// Records in a second, at most.
    pub rate_per_s: u32,
    /// Private enterprise number in the name of the structured data.
    pub enterprise_number: u32,
}

/// `log.syslog.transport`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Transport {
    /// One datagram a message (RFC 5426).
    Udp,
    /// A connection, with octet counting (RFC 6587).
    Tcp,
    /// The same in TLS (RFC 5425).
    Tls(SyslogTls),
}

/// How a node and a syslog server know each other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyslogTls {
    /// What the server's certificate must name.
    pub server_name: rustls_pki_types::ServerName<'static>,
    /// File with the CAs of that certificate; `None`: those of the system.
    pub ca: Option<PathBuf>,
    /// Files with the node's certificate and its key, for a server that asks.
    pub certificate_and_key: Option<(PathBuf, PathBuf)>,
}

impl Transport {
    /// As written.
    pub fn name(&self) -> &'static str {
        match self {
            Transport::Udp => "udp",
            Transport::Tcp => "tcp",
            Transport::Tls(_) => "tls",
        }
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}\n  help: specify an existing file with `--config`; \
             deploy/examples/node.toml is a commented example", file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The file is wrong; every finding.
    #[error("{}", in_full(findings, text))]
    Invalid {
        /// What is wrong.
        findings: Vec<Diagnostic>,
        /// The file's text.
        text: String,
    },
}

fn in_full(findings: &[Diagnostic], text: &str) -> String {
    let mut out = render(findings, Some(text));
    let plural = if findings.len() == 1 { "" } else { "s" };
    out.push_str(&format!("{} error{plural} in {}", findings.len(), findings[0].file));
    out
}

/// An address at which other nodes reach this one: `10.0.0.1`, `10.0.0.1:7400`, `[2001:db8::1]:7400`. Without
/// a port, [`CLUSTER_PORT`].
///
/// # Errors
/// What is wrong with it, and what to write.
pub fn cluster_address(text: &str) -> Result<SocketAddr, String> {
    let address = socket_address(text)?;
    if address.ip().is_unspecified() || address.ip().is_multicast() {
        return Err(format!(
            "{} is not reachable from other nodes; use one of this node's own addresses",
            address.ip()
        ));
    }
    Ok(address)
}

/// An address with a port, or without one for [`CLUSTER_PORT`].
fn socket_address(text: &str) -> Result<SocketAddr, String> {
    let with_port = text.parse::<SocketAddr>().ok();
    let without = || Some(SocketAddr::new(text.trim_matches(['[', ']']).parse().ok()?, CLUSTER_PORT));
    with_port.or_else(without).ok_or_else(|| {
        format!(
            "\"{text}\" is not an IP address; write an address such as 10.0.0.1, 10.0.0.1:{CLUSTER_PORT} or \
             [2001:db8::1]:{CLUSTER_PORT}"
        )
    })
}

/// Reads and checks a configuration file.
pub fn load(file: &Path) -> Result<Config, ConfigError> {
    let text = read_utf8(file, FILE_BYTES_MAX).map_err(|error| match error {
        TextError::Read(source) => ConfigError::Read { file: file.to_owned(), source },
        error => {
            let findings = vec![Diagnostic::of_text(&file.display().to_string(), &error)];
            ConfigError::Invalid { findings, text: String::new() }
        }
    })?;
    parse(file, text)
}

/// Checks a configuration's text.
pub fn parse(file: &Path, text: String) -> Result<Config, ConfigError> {
    let name = file.display().to_string();
    let read = |text: &str, mut r: Reporter<'_>| {
        r.is_of_root = check::is_of_root;
        let document = DeTable::parse(text).ok();
        let config = document.and_then(|document| check::check(file, document.get_ref(), &mut r));
        (config, r.finish().0)
    };
    let (config, findings) = match DeTable::parse(&text) {
        Ok(_) => read(&text, Reporter::new(&text, &name)),
        Err(_) => {
            let mended = mend(&text, &LISTS);
            read(&mended.text, Reporter::of_mended(&mended, &name))
        }
    };
    match config {
        Some(config) if findings.is_empty() => Ok(config),
        _ => Err(ConfigError::Invalid { findings, text }),
    }
}

#[cfg(test)]
mod tests;
