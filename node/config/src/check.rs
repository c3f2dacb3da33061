//! Converts the parsed `node.toml` into a `Config`: validates ranges, choices and duplicates, and applies
//! defaults.

use super::check_cluster::{cluster, refuse_for_witness};
use super::check_drill::drill;
use super::check_gateway::gateway;
use super::check_log::log;
use super::check_multicast::multicast;
use super::check_notify::notify;
use super::check_ports::ports;
use super::check_ready::ready;
use super::name::name;
use super::{
    CAPACITY_DEFAULT, CAPACITY_RANGE, Config, ExpressMode, FRAGMENT_DATAGRAMS_RANGE,
    FRAGMENT_TIMEOUT_MS_RANGE, FRAMES_RANGE, FRAMES_TOTAL_MAX, FramesConfig, GatewayFiles, Role,
    SOCKET_DEFAULT, WORKERS_MAX, WorkersConfig,
};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_policy::place::quote;
use tidegate_policy::reader::{PlacedValue, Section, TableKeys, at, kind};
use tidegate_policy::report::Reporter;
use toml::de::{DeTable, DeValue};

/// Maximum length of the socket path in bytes: the size of `sun_path`, minus the terminating NUL and the
/// `.new` suffix that is used while the socket is created.
const SOCKET_PATH_LEN_MAX: usize = 103;
/// The maximum and the default time that an idle worker busy-polls before it sleeps, in microseconds.
const SPIN_US: (u32, u32) = (1_000_000, 50);

const ROOT: TableKeys = TableKeys::new(&[
    "policy",
    "node",
    "cluster",
    "group",
    "gateway",
    "port",
    "multicast",
    "workers",
    "table",
    "frames",
    "fragments",
    "express",
    "control",
    "metrics",
    "log",
    "drill",
    "ready",
]);
const NODE: TableKeys = TableKeys::new(&["name", "id", "role"]);
const WORKERS: TableKeys = TableKeys::new(&["count", "cpus", "spin_us", "keep_awake"]);
const TABLE: TableKeys = TableKeys::new(&["capacity"]);
const FRAMES: TableKeys = TableKeys::new(&["per_worker", "size_bytes", "zero_copy"]);
const FRAGMENTS: TableKeys = TableKeys::new(&["datagrams", "timeout_ms"]);
const EXPRESS: TableKeys = TableKeys::new(&["mode"]);
const CONTROL: TableKeys = TableKeys::new(&["socket", "read_group"]);
const METRICS: TableKeys = TableKeys::new(&["listen", "show_names"]);

const ROLES: [(&str, Role); 2] = [("node", Role::Node), ("witness", Role::Witness)];
const EXPRESS_MODES: [(&str, ExpressMode); 3] =
    [("auto", ExpressMode::Auto), ("on", ExpressMode::On), ("off", ExpressMode::Off)];

/// Returns true if `key`, with a value of this type, belongs at the top level of the file.
pub(super) fn is_of_root(key: &str, value: &DeValue<'_>) -> bool {
    match value {
        DeValue::String(_) => key == "policy",
        DeValue::Table(_) => ROOT.known.contains(&key) && !["policy", "port", "multicast"].contains(&key),
        _ => false,
    }
}

/// Validates all sections and builds the configuration. Problems are reported to `r`. The result may be
/// `Some` despite errors, so the caller must also check `r`.
pub(super) fn check(path: &Path, document: &DeTable<'_>, r: &mut Reporter<'_>) -> Option<Config> {
    let root = Section::open(document, 0, "the configuration".to_owned(), ROOT, r);
    let node = root.section("node", "node", NODE, r);
    let name = match node.as_ref().filter(|node| node.get("name").is_some()) {
        Some(node) => name(node, "name", "-_", r),
        None => Some(host_name()),
    };
    let node_id = node.as_ref().and_then(|node| node.integer("id", 1..=u16::MAX.into(), r));
    let role = node.as_ref().and_then(|node| node.word("role", &ROLES, r)).unwrap_or(Role::Node);
    let forwards = role == Role::Node;
    if !forwards {
        refuse_for_witness(&root, r);
    }
    let ports = if forwards { ports(&root, r) } else { Vec::new() };
    let workers = workers(root.section("workers", "workers", WORKERS, r), r);
    let table = root.section("table", "table", TABLE, r);
    let express = root.section("express", "express", EXPRESS, r);
    let control = root.section("control", "control", CONTROL, r);
    let metrics = root.section("metrics", "metrics", METRICS, r);
    let log = log(&root, forwards, r);
    Some(Config {
        file: path.to_owned(),
        node_id: node_id.map_or(1, |id| id as u16),
        role,
        cluster: cluster(&root, r),
        ports,
        notify: if forwards { notify(&root, r) } else { None },
        ready: if forwards { ready(&root, r) } else { None },
        gateway: if forwards { gateway(&root, r) } else { GatewayFiles::default() },
        multicast: if forwards { multicast(&root, r) } else { Vec::new() },
        frames: frames(root.section("frames", "frames", FRAMES, r), workers.count, r),
        workers,
        capacity: table.and_then(|it| it.integer("capacity", CAPACITY_RANGE, r)).unwrap_or(CAPACITY_DEFAULT),
        fragments: fragments(root.section("fragments", "fragments", FRAGMENTS, r), r),
        express: express.and_then(|it| it.word("mode", &EXPRESS_MODES, r)).unwrap_or(ExpressMode::Auto),
        drill_allow: drill(&root, r),
        control_socket: control.as_ref().and_then(|it| socket(it, r)).unwrap_or(SOCKET_DEFAULT.into()),
        read_group: control.and_then(|it| it.string("read_group", r)).map(|(_, group)| group.to_owned()),
        show_names: metrics.as_ref().and_then(|it| it.boolean("show_names", r)).unwrap_or_default(),
        metrics_listen: metrics.and_then(|it| listen(&it, r)),
        log_level: log.level,
        log_format: log.format,
        log_rate_per_s: log.rate_per_s,
        syslog: log.syslog,
        ipfix: log.ipfix,
        policy: policy(&root, path, forwards && root.get("cluster").is_none(), r),
        // This field comes last, so that an invalid name does not skip the other checks.
        name: name?,
    })
}

fn workers(section: Option<Section<'_>>, r: &mut Reporter<'_>) -> WorkersConfig {
    let mut workers = WorkersConfig { count: 1, cpus: None, spin_us: SPIN_US.1, keep_awake: false };
    let Some(section) = section else { return workers };
    let count = section.integer("count", 1..=WORKERS_MAX.into(), r);
    workers.count = count.map_or(workers.count, |count| count as u16);
    workers.spin_us = section.integer("spin_us", 0..=SPIN_US.0, r).unwrap_or(workers.spin_us);
    workers.keep_awake = section.boolean("keep_awake", r).unwrap_or_default();
    workers.cpus = section.get("cpus").and_then(|value| cpus(value, workers.count, r));
    workers
}

fn cpus(value: PlacedValue<'_>, count: u16, r: &mut Reporter<'_>) -> Option<Vec<u16>> {
    let number = |item: PlacedValue<'_>| match item.get_ref() {
        DeValue::Integer(n) => u16::from_str_radix(n.as_str(), n.radix()).ok().filter(|cpu| *cpu < 1024),
        _ => None,
    };
    let Some(items) = value.get_ref().as_array() else {
        let message = format!("`cpus` in [workers] is {}, not a list of numbers", kind(value));
        r.error(at(value), message, "write cpus = [0, 1]".to_owned());
        return None;
    };
    let mut cpus = Vec::new();
    for item in items.iter() {
        match number(item) {
            Some(cpu) => cpus.push(cpu),
            None => {
                let message =
                    format!("an element of `cpus` in [workers] is {}, not a valid CPU number", kind(item));
                r.error(at(item), message, "write numbers from 0 to 1023".to_owned());
                return None;
            }
        }
    }
    if cpus.len() != usize::from(count) {
        let message = format!(
            "`cpus` in [workers] must list one CPU per worker (CPUs: {}, workers: {count})",
            cpus.len()
        );
        r.error(
            at(value),
            message,
            format!("change `count`, or change the number of CPUs in `cpus` to {count}"),
        );
        return None;
    }
    Some(cpus)
}

fn frames(section: Option<Section<'_>>, workers: u16, r: &mut Reporter<'_>) -> FramesConfig {
    let Some(section) = section else {
        return FramesConfig { per_worker: None, size_bytes: 2048, zero_copy: false };
    };
    let zero_copy: bool = section.boolean("zero_copy", r).unwrap_or_default();
    let size_bytes =
        section.integer("size_bytes", 0..=u32::MAX, r).unwrap_or(if zero_copy { 4096 } else { 2048 });
    if let (true, 2048, Some(value)) = (zero_copy, size_bytes, section.get("size_bytes")) {
        let message = "`size_bytes` in [frames] is 2048, but must be 4096 when `zero_copy` is true";
        r.error(at(value), message, "remove `size_bytes`, or write 4096".to_owned());
    }
    if let (false, Some(value)) = ([2048, 4096].contains(&size_bytes), section.get("size_bytes")) {
        let help = "write 2048 (MTU up to 1778) or 4096 (MTU up to 3826)";
        r.error(
            at(value),
            format!("`size_bytes` in [frames] has the invalid value {size_bytes}"),
            help.to_owned(),
        );
    }
    let most = FRAMES_TOTAL_MAX / u32::from(workers);
    let per_worker = section.integer("per_worker", *FRAMES_RANGE.start()..=most, r);
    FramesConfig { per_worker, size_bytes, zero_copy }
}

fn fragments(section: Option<Section<'_>>, r: &mut Reporter<'_>) -> FragmentConfig {
    let default = FragmentConfig::default();
    let Some(section) = section else { return default };
    let datagrams = section.integer("datagrams", FRAGMENT_DATAGRAMS_RANGE, r);
    let timeout_ms = section.integer("timeout_ms", FRAGMENT_TIMEOUT_MS_RANGE, r);
    FragmentConfig {
        datagrams: datagrams.unwrap_or(default.datagrams),
        timeout_ms: timeout_ms.unwrap_or(default.timeout_ms),
    }
}

fn socket(control: &Section<'_>, r: &mut Reporter<'_>) -> Option<PathBuf> {
    let (at, text) = control.string("socket", r)?;
    let path = PathBuf::from(text);
    if !path.is_absolute() || text.len() > SOCKET_PATH_LEN_MAX || path.file_name().is_none() {
        let message = format!("`socket` in [control] is {}, which is not a valid socket path", quote(text));
        let help = format!(
            "write an absolute path of at most {SOCKET_PATH_LEN_MAX} bytes, such as {SOCKET_DEFAULT}"
        );
        r.error(at, message, help);
    }
    Some(path)
}

fn listen(metrics: &Section<'_>, r: &mut Reporter<'_>) -> Option<SocketAddr> {
    metrics.require("listen", "add listen = \"127.0.0.1:9477\", or remove [metrics]", r)?;
    let (at, text) = metrics.string("listen", r)?;
    let parsed = text.parse().ok();
    if parsed.is_none() {
        let message = format!("`listen` in [metrics] is {}, not an IP address with a port", quote(text));
        r.error(at, message, "write an address such as 127.0.0.1:9477 or [::1]:9477".to_owned());
    }
    parsed
}

fn policy(root: &Section<'_>, path: &Path, is_needed: bool, r: &mut Reporter<'_>) -> Option<PathBuf> {
    const HOW: &str = "add policy = \"policy.toml\" above the first [section]; if this node gets its \
                       policy from a cluster, add a [cluster] section instead";
    if is_needed {
        root.require("policy", HOW, r)?;
    }
    let (at, text) = root.string("policy", r)?;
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
