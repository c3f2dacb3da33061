//! The first fail-closed guard: sysctl settings that stop the kernel from forwarding, whatever happens to
//! this process.
//!
//! IPv4 and IPv6 forwarding are disabled for `all`, `default` and every firewall interface. Router
//! advertisements, redirects and source routes are also refused there, so that network traffic cannot change
//! the routes that Tidegate mirrors. The caller checks the settings at startup and every few seconds. Manual
//! changes are reverted and reported, and a setting that cannot be fixed is reported as a serious error.
//!
//! The per-interface IPv6 `forwarding` setting is an exception, and is enabled. It does not control
//! forwarding, which depends only on the `all` setting and on `force_forwarding`. It controls the Router flag
//! in neighbour advertisements, without which hosts drop a default route learned from a router advertisement
//! (RFC 4861 section 7.2.5). Default routes that other interfaces have learned are preserved.
//!
//! Multicast forwarding is not managed here. The kernel enables it exactly while a multicast routing daemon
//! runs, and the node forwards by that daemon's routes (J13). The XDP program, which is the second guard,
//! passes only packets that the kernel never forwards.
//!
//! The module uses /proc/sys/net, which reflects the network namespace of this process.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// A setting that was wrong and has been corrected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorrectedSysctl {
    /// The sysctl name, such as `net.ipv4.ip_forward`.
    pub name: String,
    /// The previous value.
    pub old_value: String,
    /// The new value.
    pub new_value: &'static str,
}

impl fmt::Display for CorrectedSysctl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Tidegate changed sysctl {} from {} to the required value {}",
            self.name, self.old_value, self.new_value
        )
    }
}

/// A setting that is wrong and could not be corrected. The kernel may forward traffic past the firewall.
#[derive(Debug, thiserror::Error)]
#[error(
    "sysctl {name} is {current_value} and must be {required_value}, but Tidegate cannot change the setting ({source}); run \
     `sysctl -w {name}={required_value}`"
)]
pub struct UnfixableSetting {
    /// The sysctl name.
    pub name: String,
    /// The current value, or "?" if it cannot be read.
    pub current_value: String,
    /// The required value.
    pub required_value: &'static str,
    pub source: io::Error,
}

/// The result of checking the settings.
#[derive(Debug, Default)]
pub struct SysctlReport {
    /// Number of settings checked.
    pub checked_count: usize,
    pub corrected_settings: Vec<CorrectedSysctl>,
    pub unfixable_settings: Vec<UnfixableSetting>,
    /// The settings of the interfaces on which the IPv6 Router flag is off and could not be enabled. Enabling
    /// the flag is attempted only if `unfixable_settings` is empty.
    pub ipv6_router_flag_failures: Vec<UnfixableSetting>,
}

impl SysctlReport {
    /// Returns true if all settings that the fail-closed guard needs are correct.
    pub fn is_enforced(&self) -> bool {
        self.unfixable_settings.is_empty()
    }
}

/// Global settings. They must be written first, because writing `ip_forward` or `conf/all/forwarding` resets
/// other settings.
const GLOBAL_SYSCTLS: &[(&str, &str)] = &[("ipv4/ip_forward", "0"), ("ipv6/conf/all/forwarding", "0")];

/// For `all` and `default`: disables IPv6 forwarding and the Router flag.
const IPV6_FORWARDING_OFF: (&str, &str, &str) = ("ipv6", "forwarding", "0");
/// For each firewall interface: enables the Router flag in neighbour advertisements.
const IPV6_ROUTER_FLAG_ON: (&str, &str, &str) = ("ipv6", "forwarding", "1");

/// For `all`, `default` and each firewall interface that does not ask for router advertisements.
const ACCEPT_RA_OFF: (&str, &str, &str) = ("ipv6", "accept_ra", "0");

/// Settings for `all`, `default` and each firewall interface.
const INTERFACE_SYSCTLS: &[(&str, &str, &str)] = &[
    ("ipv4", "forwarding", "0"),
    ("ipv4", "accept_redirects", "0"),
    ("ipv4", "secure_redirects", "0"),
    ("ipv4", "send_redirects", "0"),
    ("ipv4", "accept_source_route", "0"),
    ("ipv6", "force_forwarding", "0"),
    ("ipv6", "accept_redirects", "0"),
    ("ipv6", "accept_source_route", "0"),
];

/// Checks and corrects the settings of this network namespace for the named interfaces. A setting that does
/// not exist is ignored, for example if IPv6 is disabled or an interface has just been deleted.
/// The interfaces in `accepting_ra` may act on router advertisements.
pub fn enforce_sysctls<'a>(
    ports: impl IntoIterator<Item = &'a str>,
    accepting_ra: &[String],
) -> SysctlReport {
    enforce_sysctls_under_root(Path::new("/proc/sys/net"), ports, accepting_ra)
}

/// Like [`enforce_sysctls`], but uses `root` instead of /proc/sys/net.
pub fn enforce_sysctls_under_root<'a>(
    root: &Path,
    ports: impl IntoIterator<Item = &'a str>,
    accepting_ra: &[String],
) -> SysctlReport {
    let mut report = SysctlReport::default();
    for (name, required) in GLOBAL_SYSCTLS {
        enforce_setting(root, Path::new(name), required, &mut report);
    }
    for interface in ["all", "default"] {
        enforce_for_interface(
            root,
            interface,
            INTERFACE_SYSCTLS.iter().chain([&IPV6_FORWARDING_OFF, &ACCEPT_RA_OFF]),
            &mut report,
        );
    }
    // Ignore names that are not a single path component, because no interface can have such a name.
    let ports: Vec<&str> =
        ports.into_iter().filter(|p| !p.is_empty() && !p.contains('/') && *p != "..").collect();
    for port in &ports {
        enforce_for_interface(root, port, INTERFACE_SYSCTLS, &mut report);
        let accept_ra = root.join("ipv6/conf").join(port).join("accept_ra");
        if !accepting_ra.iter().any(|name| name == port) {
            enforce_for_interface(root, port, [&ACCEPT_RA_OFF], &mut report);
        } else if std::fs::read_to_string(&accept_ra).is_ok_and(|value| value.trim() == "1") {
            // With the Router flag, the kernel needs 2. A network manager that reads advertisements itself sets 0.
            drop(std::fs::write(accept_ra, "2"));
        }
    }
    if report.is_enforced() {
        // The Router flag is not part of the fail-closed guard, so it appears in neither `corrected_settings` nor
        // `unfixable_settings`.
        report.ipv6_router_flag_failures = enable_ipv6_router_flag(root, &ports);
    }
    report
}

/// Enables the IPv6 Router flag on the interfaces. Returns the settings that could not be changed.
fn enable_ipv6_router_flag(root: &Path, ports: &[&str]) -> Vec<UnfixableSetting> {
    let (family, name, required) = IPV6_ROUTER_FLAG_ON;
    let needs_router_flag = |port: &&str| {
        let actual = std::fs::read_to_string(root.join(family).join("conf").join(port).join(name));
        actual.is_ok_and(|actual| actual.trim() != required)
    };
    if !ports.iter().any(needs_router_flag) {
        return Vec::new();
    }
    // Enabling the flag on the first interface makes the kernel purge the default routes learned from router
    // advertisements, even on other interfaces. It spares interfaces whose `accept_ra` is 2, so set that
    // value temporarily.
    let ra_files = non_firewall_accept_ra_files(root, ports);
    let set_accept_ra = |value: &str| ra_files.iter().for_each(|file| drop(std::fs::write(file, value)));
    let mut report = SysctlReport::default();
    set_accept_ra("2");
    ports.iter().for_each(|port| enforce_for_interface(root, port, [&IPV6_ROUTER_FLAG_ON], &mut report));
    set_accept_ra("1");
    report.unfixable_settings
}

/// Returns the `accept_ra` files that are set to 1 (accept advertisements unless the interface is a router),
/// except those of the firewall interfaces, `all` and `default`.
fn non_firewall_accept_ra_files(root: &Path, ports: &[&str]) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root.join("ipv6/conf")).into_iter().flatten().flatten();
    let others = entries.filter(|entry| {
        let name = entry.file_name();
        ports.iter().chain(&["all", "default"]).all(|port| name != **port)
    });
    others
        .map(|entry| entry.path().join("accept_ra"))
        .filter(|file| std::fs::read_to_string(file).is_ok_and(|actual| actual.trim() == "1"))
        .collect()
}

fn enforce_for_interface<'s>(
    root: &Path,
    interface: &str,
    settings: impl IntoIterator<Item = &'s (&'s str, &'s str, &'static str)>,
    report: &mut SysctlReport,
) {
    for (family, name, required) in settings {
        let path: PathBuf = [family, "conf", interface, name].iter().collect();
        enforce_setting(root, &path, required, report);
    }
}

fn enforce_setting(root: &Path, path: &Path, required_value: &'static str, report: &mut SysctlReport) {
    let file = root.join(path);
    let current_value = match std::fs::read_to_string(&file) {
        Ok(text) => text.trim().to_owned(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return,
        Err(_) => "?".into(),
    };
    report.checked_count += 1;
    if current_value == required_value {
        return;
    }
    let name = format!(
        "net.{}",
        path.to_string_lossy().replace('.', "\u{1}").replace('/', ".").replace('\u{1}', "/")
    );
    let written = std::fs::write(&file, required_value);
    let is_applied = std::fs::read_to_string(&file).map(|t| t.trim() == required_value);
    match written.and(is_applied) {
        Ok(true) => report.corrected_settings.push(CorrectedSysctl {
            name,
            old_value: current_value,
            new_value: required_value,
        }),
        Ok(false) => {
            let source = io::Error::other("the kernel kept the old value");
            report.unfixable_settings.push(UnfixableSetting { name, current_value, required_value, source });
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(source) => {
            report.unfixable_settings.push(UnfixableSetting { name, current_value, required_value, source })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_sysctl_tree(value: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for interface in ["all", "default", "eth0.5"] {
            for (family, key, _) in INTERFACE_SYSCTLS.iter().chain([&IPV6_ROUTER_FLAG_ON, &ACCEPT_RA_OFF]) {
                let dir = root.path().join(family).join("conf").join(interface);
                std::fs::create_dir_all(&dir).unwrap();
                std::fs::write(dir.join(key), format!("{value}\n")).unwrap();
            }
        }
        std::fs::write(root.path().join("ipv4/ip_forward"), format!("{value}\n")).unwrap();
        root
    }

    // Fails if a wrong setting of `all`, `default` or an interface is not corrected, or a correction is not
    // reported.
    #[test]
    fn wrong_settings_are_fixed_and_reported() {
        let root = create_sysctl_tree("1");
        let report = enforce_sysctls_under_root(root.path(), ["eth0.5", "gone"], &[]);
        assert!(report.is_enforced());
        // Every setting is corrected except the interface's `ipv6.forwarding`, which must be 1.
        assert_eq!(report.corrected_settings.len(), 1 + 3 * 10 - 1);
        assert!(report.corrected_settings.iter().any(|f| f.name == "net.ipv4.conf.eth0/5.forwarding"));
        let read_value =
            |key: &str| std::fs::read_to_string(root.path().join("ipv6/conf").join(key)).unwrap();
        assert_eq!(read_value("eth0.5/accept_ra"), "0");
        // Fails if the kernel could forward, or the Router flag is off on a firewall interface.
        assert_eq!(
            ["all", "default"].map(|interface| read_value(&format!("{interface}/forwarding"))),
            ["0", "0"]
        );
        assert_eq!(
            (read_value("eth0.5/forwarding").trim(), read_value("eth0.5/force_forwarding").trim()),
            ("1", "0")
        );
        let second_report = enforce_sysctls_under_root(root.path(), ["eth0.5"], &[]);
        assert!(
            second_report.is_enforced()
                && second_report.corrected_settings.is_empty()
                && second_report.checked_count == report.checked_count
        );
    }

    // Fails if the kernel stops handling advertisements on a port that asks for them, or starts to beside a network manager.
    #[test]
    fn accepting_port_keeps_its_handler_of_advertisements() {
        for (before, after) in [("1", "2"), ("0", "0")] {
            let root = create_sysctl_tree(before);
            enforce_sysctls_under_root(root.path(), ["eth0.5"], &["eth0.5".to_owned()]);
            assert_eq!(
                std::fs::read_to_string(root.path().join("ipv6/conf/eth0.5/accept_ra")).unwrap().trim(),
                after
            );
        }
    }

    // Fails if a wrong setting that cannot be changed is reported as correct.
    #[test]
    fn unfixable_setting_is_reported() {
        let root = create_sysctl_tree("0");
        let stuck = root.path().join("ipv4/conf/all/send_redirects");
        std::fs::remove_file(&stuck).unwrap();
        std::fs::create_dir(stuck).unwrap();
        let report = enforce_sysctls_under_root(root.path(), ["eth0.5", "../../etc"], &[]);
        assert!(!report.is_enforced());
        assert!(report.unfixable_settings[0].to_string().contains("net.ipv4.conf.all.send_redirects"));
        // Fails if the Router flag is enabled while the fail-closed guard is incomplete.
        assert_eq!(
            std::fs::read_to_string(root.path().join("ipv6/conf/eth0.5/forwarding")).unwrap().trim(),
            "0"
        );
    }
}
