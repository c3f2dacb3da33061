//! Converts the parsed `node.toml` into a `Config`: validates ranges, choices and duplicates, and applies
//! defaults.

pub(crate) mod auto_workers;
pub(crate) mod cluster;
pub(crate) mod drill;
pub(crate) mod gateway;
pub(crate) mod ipfix;
pub(crate) mod log;
pub(crate) mod multicast;
pub(crate) mod notify;
pub(crate) mod ports;
pub(crate) mod ready;

use super::name::parse_name;
use super::{
    CONTROL_SOCKET_DEFAULT, Config, FRAMES_PER_WORKER_RANGE, FRAMES_TOTAL_MAX, FastPathMode, FramesConfig,
    GatewaySecretFiles, Role, SESSION_CAPACITY_DEFAULT, WORKERS_MAX, WorkersConfig,
};
use crate::keys::{
    CONFIG_KEYS, CONTROL_KEYS, FASTPATH_KEYS, FRAGMENTS_KEYS, FRAMES_KEYS, METRICS_KEYS, NODE_KEYS,
    SESSION_TABLE_KEYS, WORKERS_KEYS,
};
use auto_workers::{auto_worker_count, usable_cpu_count};
use cluster::{parse_cluster, reject_dataplane_settings};
use drill::parse_drill;
use gateway::parse_gateway;
use log::parse_log;
use multicast::parse_multicast;
use notify::parse_notify;
use ports::parse_ports;
use ready::parse_ready_section;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::{SpannedValue, TomlSection, describe_type, start_offset};
use tidegate_policy::report::DiagnosticCollector;
use toml::de::{DeTable, DeValue};

/// Maximum length of the socket path in bytes: the size of `sun_path`, minus the terminating NUL and the
/// `.new` suffix that is used while the socket is created.
const SOCKET_PATH_LEN_MAX: usize = 103;
const SPIN_US_DEFAULT: u32 = 50;

const ROLES: [(&str, Role); 2] = [("node", Role::Node), ("witness", Role::Witness)];
const FASTPATH_MODES: [(&str, FastPathMode); 3] =
    [("auto", FastPathMode::Auto), ("on", FastPathMode::On), ("off", FastPathMode::Off)];

/// Returns true if `key`, with a value of this type, belongs at the top level of the file.
pub(super) fn is_top_level_key(key: &str, value: &DeValue<'_>) -> bool {
    match value {
        DeValue::String(_) => key == "policy",
        DeValue::Table(_) => {
            CONFIG_KEYS.names().any(|name| name == key) && !["policy", "port", "multicast"].contains(&key)
        }
        _ => false,
    }
}

/// Validates all sections and builds the configuration. Problems are reported to `r`. The result may be
/// `Some` despite errors, so the caller must also check `r`.
pub(super) fn build_config(
    path: &Path,
    document: &DeTable<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Config> {
    let root = TomlSection::open(document, 0, "the configuration".to_owned(), CONFIG_KEYS, r);
    let node = root.open_subsection("node", "node", NODE_KEYS, r);
    let name = match node.as_ref().filter(|node| node.get("name").is_some()) {
        Some(node) => parse_name(node, "name", "-_", r),
        None => Some(host_name()),
    };
    let node_id = node.as_ref().and_then(|node| node.integer("id", r));
    let role = node.as_ref().and_then(|node| node.read_keyword("role", &ROLES, r)).unwrap_or(Role::Node);
    let forwards_traffic = role == Role::Node;
    if !forwards_traffic {
        reject_dataplane_settings(&root, r);
    }
    let ports = if forwards_traffic { parse_ports(&root, r) } else { Vec::new() };
    let (workers, is_count_from_cpus): (WorkersConfig, bool) =
        parse_workers(root.open_subsection("workers", "workers", WORKERS_KEYS, r), r);
    let table = root.open_subsection("table", "table", SESSION_TABLE_KEYS, r);
    let fastpath = root.open_subsection("express", "express", FASTPATH_KEYS, r);
    let control = root.open_subsection("control", "control", CONTROL_KEYS, r);
    let metrics = root.open_subsection("metrics", "metrics", METRICS_KEYS, r);
    let log = parse_log(&root, forwards_traffic, r);
    let mut config: Config = Config {
        config_file_path: path.to_owned(),
        node_id: node_id.map_or(1, |id| id as u16),
        role,
        cluster: parse_cluster(&root, r),
        ports,
        notify_hook: if forwards_traffic { parse_notify(&root, r) } else { None },
        ready_file: if forwards_traffic { parse_ready_section(&root, r) } else { None },
        gateway_secret_files: if forwards_traffic {
            parse_gateway(&root, r)
        } else {
            GatewaySecretFiles::default()
        },
        multicast: if forwards_traffic { parse_multicast(&root, r) } else { Vec::new() },
        frames: parse_frames(
            root.open_subsection("frames", "frames", FRAMES_KEYS, r),
            workers.worker_count,
            r,
        ),
        workers,
        session_table_capacity: table
            .and_then(|it| it.integer("capacity", r))
            .unwrap_or(SESSION_CAPACITY_DEFAULT),
        fragments: parse_fragments(root.open_subsection("fragments", "fragments", FRAGMENTS_KEYS, r), r),
        fastpath_mode: fastpath
            .and_then(|it| it.read_keyword("mode", &FASTPATH_MODES, r))
            .unwrap_or(FastPathMode::Auto),
        allowed_drill_actions: parse_drill(&root, r),
        control_socket: control
            .as_ref()
            .and_then(|it| parse_control_socket(it, r))
            .unwrap_or(CONTROL_SOCKET_DEFAULT.into()),
        read_group: control
            .and_then(|it| it.string_with_offset("read_group", r))
            .map(|(_, group)| group.to_owned()),
        show_names: metrics.as_ref().and_then(|it| it.boolean("show_names", r)).unwrap_or_default(),
        metrics_listen: metrics.and_then(|it| parse_metrics_listen(&it, r)),
        log_level: log.level,
        log_format: log.format,
        log_rate_per_s: log.rate_per_s,
        syslog: log.syslog,
        ipfix: log.ipfix,
        policy: parse_policy_path(&root, path, forwards_traffic && root.get("cluster").is_none(), r),
        // This field comes last, so that an invalid name does not skip the other checks.
        name: name?,
    };
    if is_count_from_cpus {
        config.workers.worker_count = auto_worker_count(&config, usable_cpu_count());
    }
    Some(config)
}

/// Parses `[workers]`. Also returns true if the caller must derive the number of workers from the usable CPUs.
fn parse_workers(section: Option<TomlSection<'_>>, r: &mut DiagnosticCollector<'_>) -> (WorkersConfig, bool) {
    let mut workers =
        WorkersConfig { worker_count: 1, cpus: None, spin_us: SPIN_US_DEFAULT, keep_awake: false };
    let Some(section) = section else { return (workers, false) };
    let count: Option<u16> = parse_worker_count(&section, r);
    workers.spin_us = section.integer("spin_us", r).unwrap_or(workers.spin_us);
    workers.keep_awake = section.boolean("keep_awake", r).unwrap_or_default();
    workers.cpus = section.get("cpus").and_then(|value| parse_cpus(value, count, r));
    let fixed_count: Option<u16> = count.or(workers.cpus.as_ref().map(|cpus| cpus.len() as u16));
    workers.worker_count = fixed_count.unwrap_or(1);
    (workers, fixed_count.is_none())
}

/// Returns `workers.count`, or `None` for `"auto"`.
fn parse_worker_count(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<u16> {
    // A quoted number gets the diagnostic for integers.
    if let Some(value) = section.get("count")
        && let DeValue::String(text) = value.get_ref()
        && text.parse::<i64>().is_err()
    {
        if text != "auto" {
            let message: String =
                format!("`count` in [workers] has the invalid value {}", quote_for_message(text));
            let help: String = format!("write \"auto\", or an integer from 1 to {WORKERS_MAX}");
            r.error(start_offset(value), message, help);
        }
        return None;
    }
    Some(section.integer("count", r).map_or(1, |count| count as u16))
}

/// Parses `workers.cpus`. `count` is the number of workers, or `None` if the list decides that number.
fn parse_cpus(
    value: SpannedValue<'_>,
    count: Option<u16>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Vec<u16>> {
    let parse_cpu = |item: SpannedValue<'_>| match item.get_ref() {
        DeValue::Integer(n) => u16::from_str_radix(n.as_str(), n.radix()).ok().filter(|cpu| *cpu < 1024),
        _ => None,
    };
    let Some(items) = value.get_ref().as_array() else {
        let message = format!("`cpus` in [workers] is {}, not a list of numbers", describe_type(value));
        r.error(start_offset(value), message, "write cpus = [0, 1]".to_owned());
        return None;
    };
    let mut cpus = Vec::new();
    for item in items.iter() {
        match parse_cpu(item) {
            Some(cpu) => cpus.push(cpu),
            None => {
                let message = format!(
                    "an element of `cpus` in [workers] is {}, not a valid CPU number",
                    describe_type(item)
                );
                r.error(start_offset(item), message, "write numbers from 0 to 1023".to_owned());
                return None;
            }
        }
    }
    if count.is_none() && !(1..=usize::from(WORKERS_MAX)).contains(&cpus.len()) {
        let message: String =
            format!("`cpus` in [workers] must list 1 to {WORKERS_MAX} CPUs, but lists {}", cpus.len());
        r.error(start_offset(value), message, "list one CPU per worker, or remove `cpus`".to_owned());
        return None;
    }
    if let Some(count) = count
        && cpus.len() != usize::from(count)
    {
        let message = format!(
            "`cpus` in [workers] must list one CPU per worker (CPUs: {}, workers: {count})",
            cpus.len()
        );
        r.error(
            start_offset(value),
            message,
            format!("change `count`, or change the number of CPUs in `cpus` to {count}"),
        );
        return None;
    }
    Some(cpus)
}

fn parse_frames(
    section: Option<TomlSection<'_>>,
    worker_count: u16,
    r: &mut DiagnosticCollector<'_>,
) -> FramesConfig {
    let Some(section) = section else {
        return FramesConfig { per_worker: None, size_bytes: 2048, zero_copy: false };
    };
    let zero_copy: bool = section.boolean("zero_copy", r).unwrap_or_default();
    let size_bytes =
        section.integer_within("size_bytes", 0..=u32::MAX, r).unwrap_or(if zero_copy { 4096 } else { 2048 });
    if let (true, 2048, Some(value)) = (zero_copy, size_bytes, section.get("size_bytes")) {
        let message = "`size_bytes` in [frames] is 2048, but must be 4096 when `zero_copy` is true";
        r.error(start_offset(value), message, "remove `size_bytes`, or write 4096".to_owned());
    }
    if let (false, Some(value)) = ([2048, 4096].contains(&size_bytes), section.get("size_bytes")) {
        let help = "write 2048 or 4096";
        r.error(
            start_offset(value),
            format!("`size_bytes` in [frames] has the invalid value {size_bytes}"),
            help.to_owned(),
        );
    }
    let per_worker_max = FRAMES_TOTAL_MAX / u32::from(worker_count);
    let per_worker =
        section.integer_within("per_worker", *FRAMES_PER_WORKER_RANGE.start()..=per_worker_max, r);
    FramesConfig { per_worker, size_bytes, zero_copy }
}

fn parse_fragments(section: Option<TomlSection<'_>>, r: &mut DiagnosticCollector<'_>) -> FragmentConfig {
    let default = FragmentConfig::default();
    let Some(section) = section else { return default };
    let datagrams = section.integer("datagrams", r);
    let timeout_ms = section.integer("timeout_ms", r);
    FragmentConfig {
        max_datagrams: datagrams.unwrap_or(default.max_datagrams),
        timeout_ms: timeout_ms.unwrap_or(default.timeout_ms),
    }
}

fn parse_control_socket(control: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<PathBuf> {
    let (at, text) = control.string_with_offset("socket", r)?;
    let path = PathBuf::from(text);
    if !path.is_absolute() || text.len() > SOCKET_PATH_LEN_MAX || path.file_name().is_none() {
        let message =
            format!("`socket` in [control] is {}, which is not a valid socket path", quote_for_message(text));
        let help = format!(
            "write an absolute path of at most {SOCKET_PATH_LEN_MAX} bytes, such as {CONTROL_SOCKET_DEFAULT}"
        );
        r.error(at, message, help);
    }
    Some(path)
}

fn parse_metrics_listen(metrics: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<SocketAddr> {
    metrics.require("listen", "add listen = \"127.0.0.1:9477\", or remove [metrics]", r)?;
    let (at, text) = metrics.string_with_offset("listen", r)?;
    let parsed = text.parse().ok();
    if parsed.is_none() {
        let message =
            format!("`listen` in [metrics] is {}, not an IP address with a port", quote_for_message(text));
        r.error(at, message, "write an address such as 127.0.0.1:9477 or [::1]:9477".to_owned());
    }
    parsed
}

fn parse_policy_path(
    root: &TomlSection<'_>,
    path: &Path,
    is_required: bool,
    r: &mut DiagnosticCollector<'_>,
) -> Option<PathBuf> {
    const POLICY_KEY_HELP: &str = "add policy = \"policy.toml\" above the first [section]; if this node gets its \
                       policy from a cluster, add a [cluster] section instead";
    if is_required {
        root.require("policy", POLICY_KEY_HELP, r)?;
    }
    let (at, text) = root.string_with_offset("policy", r)?;
    if text.is_empty() {
        r.error(
            at,
            "`policy` is empty",
            "specify the policy file, such as policy = \"policy.toml\"".to_owned(),
        );
        return None;
    }
    Some(path.parent().unwrap_or(Path::new("")).join(text))
}

/// Returns the host name without its domain, reduced to the characters and length that a node name allows.
/// Returns "node" if nothing remains.
pub fn host_name() -> String {
    let uname = rustix::system::uname();
    let host = uname.nodename().to_string_lossy();
    let short = host.split('.').next().unwrap_or_default();
    let name: String =
        short.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-' || *c == '_').take(63).collect();
    if name.is_empty() { "node".to_owned() } else { name }
}
