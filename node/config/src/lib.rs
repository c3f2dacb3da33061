//! Parses and validates `node.toml`, the per-machine configuration: cluster role, interfaces, workers,
//! session table and logging.
//!
//! Call [`load`] to read a file, or [`parse`] for text. The resulting [`Config`] needs no further validation.
//! No setting is silently ignored: an unknown key is an error, and every error gives the file, line and
//! column, and suggests a fix.
//!
//! The [`policy`] module checks and compares policy files, and [`local_sockets`] finds local sockets that
//! conflict with a policy.
#![forbid(unsafe_code)]

mod check;
mod keys;
pub mod local_broadcasts;
pub mod local_sockets;
mod name;
pub mod namespace;
pub mod policy;
#[cfg(test)]
mod schema_tests;
#[cfg(test)]
mod snapshots;
pub mod startup;

pub use check::auto_workers::usable_cpu_count;
pub use check::host_name;
pub use check::ipfix::{ExportedSessionScope, IpfixConfig};
pub use keys::CONFIG_KEYS;

use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tidegate_api::files::read_utf8;
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::route::MulticastRoute;
use tidegate_policy::diagnostic::{Diagnostic, render};
use tidegate_policy::report::DiagnosticCollector;
use tidegate_policy::text::TextError;
use tidegate_policy::toml_repair::repair;
pub use tidegate_sync::cluster::Role;
use toml::de::DeTable;

/// Arrays of tables, which are written as `[[name]]`.
const TOML_TABLE_ARRAYS: [&str; 4] = ["port", "multicast", "log.syslog", "log.ipfix"];

const CONFIG_FILE_BYTES_MAX: usize = 4 << 20;

/// Default capacity of the session table (J14).
pub const SESSION_CAPACITY_DEFAULT: u32 = 262_144;
const SESSION_CAPACITY_MIN: u32 = 1_000;
const FRAGMENT_CACHE_DATAGRAMS_MIN: u32 = 64;
/// Default path of the control socket.
pub const CONTROL_SOCKET_DEFAULT: &str = "/run/tidegate/control.sock";
/// Default directory for a member's identity, keys and Raft store.
pub const CLUSTER_DIRECTORY_DEFAULT: &str = "/var/lib/tidegate";
/// The older and the newer file of the event log in that directory, and then those for frequent events.
pub const JOURNAL_FILE_NAMES: [[&str; 2]; 2] =
    [["events.1.jsonl", "events.jsonl"], ["list-events.1.jsonl", "list-events.jsonl"]];
/// The `services` rules that `tidegate-services.service` restores at boot.
pub const SAVED_SERVICES_FILE: &str = "/var/lib/tidegate/services.nft";
/// The nftables set of the interfaces to and from which the kernel must not forward.
pub const NFT_INTERFACE_SET: &str = "firewall_interfaces";
/// The nftables set of the released interfaces, to which `services` no longer apply.
pub const NFT_RELEASED_SET: &str = "released_interfaces";
/// The file in the state directory that holds each port's last confirmed `services`.
pub const PORT_MEMORY_FILE_NAME: &str = "services.json";
/// Default UDP port for traffic between members.
pub const CLUSTER_PORT_DEFAULT: u16 = 7400;
/// Maximum number of addresses per member.
pub const ADDRESSES_PER_MEMBER_MAX: usize = 8;
/// Maximum number of workers per node.
pub const WORKERS_MAX: u16 = 64;
/// Valid range for the number of packet buffers (frames) per worker.
pub const FRAMES_PER_WORKER_RANGE: std::ops::RangeInclusive<u32> = 4_096..=4_194_304;
/// Maximum number of frames across all workers.
pub const FRAMES_TOTAL_MAX: u32 = 4_194_304;
/// Upper limit for the automatically chosen number of frames per worker, which is used if `frames.per_worker`
/// is not set and otherwise grows with the number of AF_XDP sockets.
pub const AUTO_FRAMES_PER_WORKER_MAX: u32 = 65_536;

/// Valid values in `drill.allow`: `switchover` and the names of the injectable faults.
pub const DRILL_ACTIONS: [&str; 8] =
    ["switchover", "exit", "freeze", "cut", "loss", "delay", "step-down", "fill"];

/// Paths of the VPN gateways' secret files, which only the daemon may read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GatewaySecretFiles {
    /// The private key for the tunnel gateway's certificate (B8).
    pub private_key: Option<PathBuf>,
    /// The shared secret for the policy's RADIUS servers (B2).
    pub radius_secret: Option<PathBuf>,
    /// The private key for `[wireguard]`.
    pub wireguard_key: Option<PathBuf>,
}

/// A validated node configuration.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    /// The path from which the configuration was read.
    pub config_file_path: PathBuf,
    pub name: String,
    /// The node ID while the node is standalone, starting at 1. A cluster assigns the IDs of its members.
    pub node_id: u16,
    /// Node or witness. A witness has no interfaces, workers or local policy.
    pub role: Role,
    pub cluster: ClusterConfig,
    /// The interfaces, in file order. An interface's index is its `PortId`.
    pub ports: Vec<PortConfig>,
    /// The command to run when this node becomes, or stops being, active for a redundancy group.
    pub notify_hook: Option<NotifyConfig>,
    /// The ready file, which signals to routing daemons that this node can forward.
    pub ready_file: Option<ReadyFileConfig>,
    pub gateway_secret_files: GatewaySecretFiles,
    /// Static multicast routes (J13).
    pub multicast: Vec<MulticastConfig>,
    pub workers: WorkersConfig,
    /// Capacity of the session table, in sessions (J14).
    pub session_table_capacity: u32,
    /// Packet buffer settings.
    pub frames: FramesConfig,
    pub fragments: FragmentConfig,
    /// The mode of the fast path.
    pub fastpath_mode: FastPathMode,
    /// The actions that drills may perform on this node (`drill.allow`), a subset of [`DRILL_ACTIONS`].
    pub allowed_drill_actions: Vec<&'static str>,
    pub control_socket: PathBuf,
    /// The Unix group whose members may run read-only commands on the control socket.
    pub read_group: Option<String>,
    /// The address on which `/metrics` is served, or `None` if metrics are disabled.
    pub metrics_listen: Option<SocketAddr>,
    /// If true, the status page may show user names and host addresses.
    pub show_names: bool,
    pub log_level: LogLevel,
    pub log_format: LogFormat,
    /// Maximum number of flow records per second on stderr.
    pub log_rate_per_s: u32,
    /// Syslog servers that receive flow records.
    pub syslog: Vec<SyslogConfig>,
    /// IPFIX collectors that receive flow records.
    pub ipfix: Vec<IpfixConfig>,
    /// The policy file. A relative path has been resolved against the configuration file's directory. This
    /// policy is active while the node is standalone, and becomes the first revision if the node creates a
    /// cluster.
    pub policy: Option<PathBuf>,
}

impl Config {
    /// Returns true if an IPFIX collector needs the engines to report every session, not only the logged
    /// ones.
    pub fn exports_all_sessions(&self) -> bool {
        self.ipfix.iter().any(|it| it.sessions == ExportedSessionScope::All)
    }
}

/// The `[cluster]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterConfig {
    /// The directory for the identity, keys, certificates and Raft store.
    pub state_directory: PathBuf,
    /// Addresses on which to listen for other members. If empty, the addresses given to `cluster init` or
    /// `cluster join` are used.
    pub listen_addresses: Vec<SocketAddr>,
}

/// A firewall interface (`[[port]]`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortConfig {
    /// The logical name, which is independent of the Linux interface name.
    pub name: String,
    pub zone: String,
    pub selector: InterfaceSelector,
    /// Whether received frames may have partial checksums, as sent by a local container or VM with checksum
    /// offload.
    pub partial_checksums: PartialChecksumsConfig,
    pub hook: HookConfig,
    /// Whether router advertisements reach the node, or `None` if the key is absent.
    pub accept_ra: Option<bool>,
}

/// Returns true if nftables can match this interface name. Its syntax cannot escape a quote, and a final `*` is a wildcard.
pub fn is_valid_nft_interface_name(name: &str) -> bool {
    !name.contains(|c: char| c == '"' || c.is_control()) && !name.ends_with('*')
}

/// The `hook` setting of an interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum HookConfig {
    #[default]
    Auto,
    /// Native XDP. The port stays closed if that is not possible.
    Xdp,
    Tc,
}

/// Selects the Linux network interface for a `[[port]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InterfaceSelector {
    /// The interface with this name.
    Interface(String),
    /// The interface that has this address.
    Address(IpAddr),
    /// The interface that has an address in this prefix.
    Prefix(IpNet),
}

impl std::fmt::Display for InterfaceSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            InterfaceSelector::Interface(name) => write!(f, "interface {name}"),
            InterfaceSelector::Address(address) => write!(f, "address {address}"),
            InterfaceSelector::Prefix(prefix) => write!(f, "prefix {prefix}"),
        }
    }
}

/// A static multicast route (`[[multicast]]`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MulticastConfig {
    /// The sender's address, or `None` to match any sender.
    pub source: Option<IpAddr>,
    pub group_address: IpAddr,
    /// The incoming interface and the outgoing interfaces.
    pub route: MulticastRoute,
}

/// The `partial_checksums` setting of an interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartialChecksumsConfig {
    /// The default. Equivalent to `On`.
    Auto,
    /// Frames may carry only the pseudo-header sum, and Tidegate completes the checksum.
    On,
    /// Every frame must carry a full checksum. Frames with a partial checksum are dropped.
    Off,
}

/// The `[group.notify]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotifyConfig {
    /// A program and its arguments.
    pub command: Vec<String>,
    /// Time limit for one run of the command.
    pub timeout_s: u32,
    /// True if a failure on the active node counts as a failed monitor.
    pub is_monitored: bool,
}

/// The `[ready]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadyFileConfig {
    /// A file that exists while routers should send traffic to this node.
    pub file: PathBuf,
    /// Time for which the daemon keeps forwarding at shutdown after it has removed the file.
    pub linger_s: u32,
}

/// The `[workers]` section.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkersConfig {
    /// The number of workers. `"auto"` is resolved when the configuration is parsed.
    pub worker_count: u16,
    /// The CPU to pin each worker to. If `None`, workers are not pinned.
    pub cpus: Option<Vec<u16>>,
    /// Time for which an idle worker busy-polls before it sleeps, in microseconds.
    pub spin_us: u32,
    /// If true, CPUs that have recently received packets are kept out of their idle states, to reduce
    /// latency.
    pub keep_awake: bool,
}

/// The `[frames]` section, which configures the packet buffers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FramesConfig {
    /// Number of frames per worker. If `None`, it is derived from the worker's AF_XDP sockets.
    pub per_worker: Option<u32>,
    /// Frame size: 2048 or 4096.
    pub size_bytes: u32,
    /// If true, sockets use zero-copy mode on interfaces that support it. This implies 4096-byte frames.
    pub zero_copy: bool,
}

/// Controls the fast path (`express.mode`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FastPathMode {
    /// Established sessions use the fast path if both interfaces support it.
    Auto,
    /// Like `Auto`, but also assumes that veth peers accept redirected frames on kernels before Linux 6.3.
    On,
    /// Workers process every packet.
    Off,
}

/// The `log.level` setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

/// The `log.format` setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// One human-readable line per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// The settings for one syslog server (`[[log.syslog]]`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyslogConfig {
    pub server: SocketAddr,
    pub transport: SyslogTransport,
    /// Facility number (RFC 5424 section 6.2.1).
    pub facility: u8,
    /// Maximum number of records per second.
    pub rate_per_s: u32,
    /// The private enterprise number in the structured data ID.
    pub enterprise_number: u32,
}

/// The `log.syslog.transport` setting.
#[derive(Clone, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum SyslogTransport {
    /// One message per datagram (RFC 5426).
    Udp,
    /// TCP with octet-counting framing (RFC 6587).
    Tcp,
    /// TLS with octet-counting framing (RFC 5425).
    Tls(SyslogTls),
}

/// TLS authentication settings for a syslog server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SyslogTls {
    /// The name that the server's certificate must contain.
    pub server_name: rustls_pki_types::ServerName<'static>,
    /// The file of trusted CA certificates, or `None` for the system's trust store.
    pub ca: Option<PathBuf>,
    /// The client certificate and key files, for a server that requires client authentication.
    pub certificate_and_key: Option<(PathBuf, PathBuf)>,
}

/// An error from reading or validating a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}\n  help: specify an existing file with `--config`; \
             deploy/examples/node.toml is a commented example", file.display())]
    Read { file: PathBuf, source: std::io::Error },
    /// The file's contents are invalid.
    #[error("{}", render_diagnostics(diagnostics, text))]
    Invalid {
        /// All errors that were found.
        diagnostics: Vec<Diagnostic>,
        /// The file's text, for quoting in the error message.
        text: String,
    },
}

fn render_diagnostics(diagnostics: &[Diagnostic], text: &str) -> String {
    let mut out = render(diagnostics, Some(text));
    let plural = if diagnostics.len() == 1 { "" } else { "s" };
    out.push_str(&format!("{} error{plural} in {}", diagnostics.len(), diagnostics[0].file));
    out
}

/// Parses an address at which other nodes can reach this node, such as `10.0.0.1`, `10.0.0.1:7400` or
/// `[2001:db8::1]:7400`. The port defaults to [`CLUSTER_PORT_DEFAULT`]. The error is a message for the operator that
/// includes a fix.
pub fn parse_cluster_address(text: &str) -> Result<SocketAddr, String> {
    let address = parse_socket_address(text)?;
    if address.ip().is_unspecified() || address.ip().is_multicast() {
        return Err(format!(
            "{} is not reachable from other nodes; use one of this node's own addresses",
            address.ip()
        ));
    }
    Ok(address)
}

/// Parses an IP address with an optional port, which defaults to [`CLUSTER_PORT_DEFAULT`].
fn parse_socket_address(text: &str) -> Result<SocketAddr, String> {
    let with_port = text.parse::<SocketAddr>().ok();
    let without_port =
        || Some(SocketAddr::new(text.trim_matches(['[', ']']).parse().ok()?, CLUSTER_PORT_DEFAULT));
    with_port.or_else(without_port).ok_or_else(|| {
        format!(
            "\"{text}\" is not an IP address; write an address such as 10.0.0.1, 10.0.0.1:{CLUSTER_PORT_DEFAULT} or \
             [2001:db8::1]:{CLUSTER_PORT_DEFAULT}"
        )
    })
}

/// Reads and validates a configuration file.
pub fn load(file: &Path) -> Result<Config, ConfigError> {
    parse(file, read_file(file)?)
}

fn read_file(file: &Path) -> Result<String, ConfigError> {
    read_utf8(file, CONFIG_FILE_BYTES_MAX).map_err(|error| match error {
        TextError::Read(source) => ConfigError::Read { file: file.to_owned(), source },
        error => {
            let diagnostics = vec![Diagnostic::from_text_error(&file.display().to_string(), &error)];
            ConfigError::Invalid { diagnostics, text: String::new() }
        }
    })
}

/// Validates the text of a configuration file. `file` is used in error messages and to resolve the policy
/// path.
pub fn parse(file: &Path, text: String) -> Result<Config, ConfigError> {
    parse_with(file, text, |document, r| {
        r.is_valid_at_top_level = check::is_top_level_key;
        check::build_config(file, document, r)
    })
}

fn parse_with<T>(
    file: &Path,
    text: String,
    build: impl Fn(&DeTable<'_>, &mut DiagnosticCollector<'_>) -> Option<T>,
) -> Result<T, ConfigError> {
    let name = file.display().to_string();
    let validate = |text: &str, mut r: DiagnosticCollector<'_>| {
        let document = DeTable::parse(text).ok();
        let config = document.and_then(|document| build(document.get_ref(), &mut r));
        (config, r.into_errors_and_warnings().0)
    };
    let (config, diagnostics) = match DeTable::parse(&text) {
        Ok(_) => validate(&text, DiagnosticCollector::new(&text, &name)),
        Err(_) => {
            let repaired = repair(&text, &TOML_TABLE_ARRAYS);
            validate(&repaired.text, DiagnosticCollector::from_repaired_text(&repaired, &name))
        }
    };
    match config {
        Some(config) if diagnostics.is_empty() => Ok(config),
        _ => Err(ConfigError::Invalid { diagnostics, text }),
    }
}

#[cfg(test)]
mod tests;
