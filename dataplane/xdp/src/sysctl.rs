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
pub struct Fixed {
    /// The sysctl name, such as `net.ipv4.ip_forward`.
    pub name: String,
    /// The previous value.
    pub was: String,
    /// The new value.
    pub now: &'static str,
}

impl fmt::Display for Fixed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Tidegate changed sysctl {} from {} to the required value {}",
            self.name, self.was, self.now
        )
    }
}

/// A setting that is wrong and could not be corrected. The kernel may forward traffic past the firewall.
#[derive(Debug, thiserror::Error)]
#[error(
    "sysctl {name} is {is} and must be {wanted}, but Tidegate cannot change the setting ({source}); run \
     `sysctl -w {name}={wanted}`"
)]
pub struct Unfixable {
    /// The sysctl name.
    pub name: String,
    /// The current value, or "?" if it cannot be read.
    pub is: String,
    /// The required value.
    pub wanted: &'static str,
    pub source: io::Error,
}

/// The result of checking the settings.
#[derive(Debug, Default)]
pub struct SysctlReport {
    /// Number of settings checked.
    pub checked: usize,
    pub fixed: Vec<Fixed>,
    pub unfixable: Vec<Unfixable>,
    /// The settings of the interfaces on which the IPv6 Router flag is off and could not be enabled. Enabling
    /// the flag is attempted only if `unfixable` is empty.
    pub no_router: Vec<Unfixable>,
}

impl SysctlReport {
    /// Returns true if all settings that the fail-closed guard needs are correct.
    pub fn holds(&self) -> bool {
        self.unfixable.is_empty()
    }
}

/// Global settings. They must be written first, because writing `ip_forward` or `conf/all/forwarding` resets
/// other settings.
const GLOBAL: &[(&str, &str)] = &[("ipv4/ip_forward", "0"), ("ipv6/conf/all/forwarding", "0")];

/// For `all` and `default`: disables IPv6 forwarding and the Router flag.
const NO_ROUTER: (&str, &str, &str) = ("ipv6", "forwarding", "0");
/// For each firewall interface: enables the Router flag in neighbour advertisements.
const ROUTER: (&str, &str, &str) = ("ipv6", "forwarding", "1");

/// Settings for `all`, `default` and each firewall interface.
const EACH: &[(&str, &str, &str)] = &[
    ("ipv4", "forwarding", "0"),
    ("ipv4", "accept_redirects", "0"),
    ("ipv4", "secure_redirects", "0"),
    ("ipv4", "send_redirects", "0"),
    ("ipv4", "accept_source_route", "0"),
    ("ipv6", "force_forwarding", "0"),
    ("ipv6", "accept_ra", "0"),
    ("ipv6", "accept_redirects", "0"),
    ("ipv6", "accept_source_route", "0"),
];

/// Checks and corrects the settings of this network namespace for the named interfaces. A setting that does
/// not exist is ignored, for example if IPv6 is disabled or an interface has just been deleted.
pub fn enforce<'a>(ports: impl IntoIterator<Item = &'a str>) -> SysctlReport {
    enforce_in(Path::new("/proc/sys/net"), ports)
}

/// Like [`enforce`], but uses `root` instead of /proc/sys/net.
pub fn enforce_in<'a>(root: &Path, ports: impl IntoIterator<Item = &'a str>) -> SysctlReport {
    let mut report = SysctlReport::default();
    for (name, wanted) in GLOBAL {
        enforce_one(root, Path::new(name), wanted, &mut report);
    }
    for place in ["all", "default"] {
        enforce_place(root, place, EACH.iter().chain([&NO_ROUTER]), &mut report);
    }
    // Ignore names that are not a single path component, because no interface can have such a name.
    let ports: Vec<&str> =
        ports.into_iter().filter(|p| !p.is_empty() && !p.contains('/') && *p != "..").collect();
    for port in &ports {
        enforce_place(root, port, EACH, &mut report);
    }
    if report.holds() {
        // The Router flag is not part of the fail-closed guard, so it appears in neither `fixed` nor
        // `unfixable`.
        report.no_router = make_routers(root, &ports);
    }
    report
}

/// Enables the IPv6 Router flag on the interfaces. Returns the settings that could not be changed.
fn make_routers(root: &Path, ports: &[&str]) -> Vec<Unfixable> {
    let (family, name, wanted) = ROUTER;
    let is_none = |port: &&str| {
        let is = std::fs::read_to_string(root.join(family).join("conf").join(port).join(name));
        is.is_ok_and(|is| is.trim() != wanted)
    };
    if !ports.iter().any(is_none) {
        return Vec::new();
    }
    // Enabling the flag on the first interface makes the kernel purge the default routes learned from router
    // advertisements, even on other interfaces. It spares interfaces whose `accept_ra` is 2, so set that
    // value temporarily.
    let learning = learning(root, ports);
    let set = |value: &str| learning.iter().for_each(|file| drop(std::fs::write(file, value)));
    let mut routers = SysctlReport::default();
    set("2");
    ports.iter().for_each(|port| enforce_place(root, port, [&ROUTER], &mut routers));
    set("1");
    routers.unfixable
}

/// Returns the `accept_ra` files that are set to 1 (accept advertisements unless the interface is a router),
/// except those of the firewall interfaces, `all` and `default`.
fn learning(root: &Path, ports: &[&str]) -> Vec<PathBuf> {
    let places = std::fs::read_dir(root.join("ipv6/conf")).into_iter().flatten().flatten();
    let others = places.filter(|place| {
        let name = place.file_name();
        ports.iter().chain(&["all", "default"]).all(|port| name != **port)
    });
    others
        .map(|place| place.path().join("accept_ra"))
        .filter(|file| std::fs::read_to_string(file).is_ok_and(|is| is.trim() == "1"))
        .collect()
}

fn enforce_place<'s>(
    root: &Path,
    place: &str,
    settings: impl IntoIterator<Item = &'s (&'s str, &'s str, &'static str)>,
    report: &mut SysctlReport,
) {
    for (family, name, wanted) in settings {
        let path: PathBuf = [family, "conf", place, name].iter().collect();
        enforce_one(root, &path, wanted, report);
    }
}

fn enforce_one(root: &Path, path: &Path, wanted: &'static str, report: &mut SysctlReport) {
    let file = root.join(path);
    let is = match std::fs::read_to_string(&file) {
        Ok(text) => text.trim().to_owned(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return,
        Err(_) => "?".into(),
    };
    report.checked += 1;
    if is == wanted {
        return;
    }
    let name = format!(
        "net.{}",
        path.to_string_lossy().replace('.', "\u{1}").replace('/', ".").replace('\u{1}', "/")
    );
    let written = std::fs::write(&file, wanted);
    let after = std::fs::read_to_string(&file).map(|t| t.trim() == wanted);
    match written.and(after) {
        Ok(true) => report.fixed.push(Fixed { name, was: is, now: wanted }),
        Ok(false) => {
            let source = io::Error::other("the kernel kept the old value");
            report.unfixable.push(Unfixable { name, is, wanted, source });
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(source) => report.unfixable.push(Unfixable { name, is, wanted, source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(name: &str, value: &str) -> PathBuf {
        let root = std::env::temp_dir().join(format!("tidegate-sysctl-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&root);
        for place in ["all", "default", "eth0.5"] {
            for (family, key, _) in EACH.iter().chain([&ROUTER]) {
                let dir = root.join(family).join("conf").join(place);
                std::fs::create_dir_all(&dir).unwrap();
                std::fs::write(dir.join(key), format!("{value}\n")).unwrap();
            }
        }
        std::fs::write(root.join("ipv4/ip_forward"), format!("{value}\n")).unwrap();
        root
    }

    // Fails if a wrong setting of `all`, `default` or an interface is not corrected, or a correction is not
    // reported.
    #[test]
    fn everything_wrong_is_put_right_and_reported() {
        let root = tree("fix", "1");
        let report = enforce_in(&root, ["eth0.5", "gone"]);
        assert!(report.holds());
        // Every setting is corrected except the interface's `ipv6.forwarding`, which must be 1.
        assert_eq!(report.fixed.len(), 1 + 3 * 10 - 1);
        assert!(report.fixed.iter().any(|f| f.name == "net.ipv4.conf.eth0/5.forwarding"));
        let now = |key: &str| std::fs::read_to_string(root.join("ipv6/conf").join(key)).unwrap();
        assert_eq!(now("eth0.5/accept_ra"), "0");
        // Fails if the kernel could forward, or the Router flag is off on a firewall interface.
        assert_eq!(["all", "default"].map(|place| now(&format!("{place}/forwarding"))), ["0", "0"]);
        assert_eq!((now("eth0.5/forwarding").trim(), now("eth0.5/force_forwarding").trim()), ("1", "0"));
        let again = enforce_in(&root, ["eth0.5"]);
        assert!(again.holds() && again.fixed.is_empty() && again.checked == report.checked);
        std::fs::remove_dir_all(root).unwrap();
    }

    // Fails if a wrong setting that cannot be changed is reported as correct.
    #[test]
    fn what_cannot_be_put_right_is_said() {
        let root = tree("stuck", "0");
        let stuck = root.join("ipv4/conf/all/send_redirects");
        std::fs::remove_file(&stuck).unwrap();
        std::fs::create_dir(stuck).unwrap();
        let report = enforce_in(&root, ["eth0.5", "../../etc"]);
        assert!(!report.holds());
        assert!(report.unfixable[0].to_string().contains("net.ipv4.conf.all.send_redirects"));
        // Fails if the Router flag is enabled while the fail-closed guard is incomplete.
        assert_eq!(std::fs::read_to_string(root.join("ipv6/conf/eth0.5/forwarding")).unwrap().trim(), "0");
        std::fs::remove_dir_all(root).unwrap();
    }
}
