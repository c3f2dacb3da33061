//! The first wall of fail closed: the kernel itself forwards nothing, whatever becomes of this process.
//!
//! Forwarding is off for all, default and every data port, IPv4 and IPv6; router advertisements,
//! redirects and source routes are refused there, so that nothing on the wire changes the routes that
//! are mirrored. Checked at start and again by the caller every few seconds: what was changed by hand
//! is put right and reported; what cannot be is reported as an error to shout about.
//!
//! One key of a port says "forwarding" and means something else: whether the kernel calls itself a router when it answers a
//! neighbour solicitation. If it does not, hosts drop a default route that they learned from a router advertisement (RFC 4861
//! section 7.2.5). The kernel forwards IPv6 only by the key for `all`, or by `force_forwarding`, so `forwarding` of a port is on.
//! Default routes that other interfaces have learned stay.
//!
//! Multicast forwarding is not among them: the kernel has it on exactly while a multicast routing daemon runs, whose routes
//! the node forwards by (J13). What the second wall passes to the kernel, no kernel leads on.
//!
//! Works on /proc/sys/net, which shows the network namespace of this process.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// A setting that had to be put right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fixed {
    /// Its name as sysctl has it (`net.ipv4.ip_forward`).
    pub name: String,
    /// What it was.
    pub was: String,
    /// What it is now.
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

/// A setting that is wrong and could not be put right: the kernel may forward past this node.
#[derive(Debug, thiserror::Error)]
#[error(
    "sysctl {name} is {is} and must be {wanted}, but Tidegate cannot change the setting ({source}); run \
     `sysctl -w {name}={wanted}`"
)]
pub struct Unfixable {
    /// Its name.
    pub name: String,
    /// What it is ("?" if it cannot be read).
    pub is: String,
    /// What it has to be.
    pub wanted: &'static str,
    /// Why not.
    pub source: io::Error,
}

/// What a check found.
#[derive(Debug, Default)]
pub struct SysctlReport {
    /// Settings checked.
    pub checked: usize,
    /// Put right.
    pub fixed: Vec<Fixed>,
    /// Wrong still.
    pub unfixable: Vec<Unfixable>,
    /// Ports on which the kernel does not call itself a router, and cannot be told to.
    pub no_router: Vec<Unfixable>,
}

impl SysctlReport {
    /// Whether the wall stands.
    pub fn holds(&self) -> bool {
        self.unfixable.is_empty()
    }
}

/// For all interfaces together, and for those to come. The order matters: writing `ip_forward` or
/// `conf/all/forwarding` resets others, so they come first.
const GLOBAL: &[(&str, &str)] = &[("ipv4/ip_forward", "0"), ("ipv6/conf/all/forwarding", "0")];

/// For `all` and `default`: the kernel forwards nothing, and calls itself no router.
const NO_ROUTER: (&str, &str, &str) = ("ipv6", "forwarding", "0");
/// For each port: it calls itself one.
const ROUTER: (&str, &str, &str) = ("ipv6", "forwarding", "1");

/// For `all`, `default` and each port.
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

/// Checks and puts right the settings of this network namespace for the given ports. A setting that
/// does not exist (no IPv6, a port that is just gone) is no fault.
pub fn enforce<'a>(ports: impl IntoIterator<Item = &'a str>) -> SysctlReport {
    enforce_in(Path::new("/proc/sys/net"), ports)
}

/// The same below another directory.
pub fn enforce_in<'a>(root: &Path, ports: impl IntoIterator<Item = &'a str>) -> SysctlReport {
    let mut report = SysctlReport::default();
    for (name, wanted) in GLOBAL {
        enforce_one(root, Path::new(name), wanted, &mut report);
    }
    for place in ["all", "default"] {
        enforce_place(root, place, EACH.iter().chain([&NO_ROUTER]), &mut report);
    }
    // An interface's name is one path component, or it is none.
    let ports: Vec<&str> =
        ports.into_iter().filter(|p| !p.is_empty() && !p.contains('/') && *p != "..").collect();
    for port in &ports {
        enforce_place(root, port, EACH, &mut report);
    }
    if report.holds() {
        // No part of the wall: neither a repair nor a hole.
        report.no_router = make_routers(root, &ports);
    }
    report
}

/// Has the kernel call itself a router on the ports; those where it does not.
fn make_routers(root: &Path, ports: &[&str]) -> Vec<Unfixable> {
    let (family, name, wanted) = ROUTER;
    let is_none = |port: &&str| {
        let is = std::fs::read_to_string(root.join(family).join("conf").join(port).join(name));
        is.is_ok_and(|is| is.trim() != wanted)
    };
    if !ports.iter().any(is_none) {
        return Vec::new();
    }
    // With the first such port the kernel forgets what default routes it has learned, also those of interfaces that are no
    // ports, except where `accept_ra` is 2.
    let learning = learning(root, ports);
    let set = |value: &str| learning.iter().for_each(|file| drop(std::fs::write(file, value)));
    let mut routers = SysctlReport::default();
    set("2");
    ports.iter().for_each(|port| enforce_place(root, port, [&ROUTER], &mut routers));
    set("1");
    routers.unfixable
}

/// The `accept_ra` of interfaces that take routes from advertisements while they are no routers, but for the ports.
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

    // Red when a setting of all, default or a port is left as it is, or a fix is not reported.
    #[test]
    fn everything_wrong_is_put_right_and_reported() {
        let root = tree("fix", "1");
        let report = enforce_in(&root, ["eth0.5", "gone"]);
        assert!(report.holds());
        // All but the port's `ipv6.forwarding`, which is to be 1.
        assert_eq!(report.fixed.len(), 1 + 3 * 10 - 1);
        assert!(report.fixed.iter().any(|f| f.name == "net.ipv4.conf.eth0/5.forwarding"));
        let now = |key: &str| std::fs::read_to_string(root.join("ipv6/conf").join(key)).unwrap();
        assert_eq!(now("eth0.5/accept_ra"), "0");
        // Red when the kernel could forward, or does not call itself a router behind a port.
        assert_eq!(["all", "default"].map(|place| now(&format!("{place}/forwarding"))), ["0", "0"]);
        assert_eq!((now("eth0.5/forwarding").trim(), now("eth0.5/force_forwarding").trim()), ("1", "0"));
        let again = enforce_in(&root, ["eth0.5"]);
        assert!(again.holds() && again.fixed.is_empty() && again.checked == report.checked);
        std::fs::remove_dir_all(root).unwrap();
    }

    // Red when a setting that cannot be changed passes for right.
    #[test]
    fn what_cannot_be_put_right_is_said() {
        let root = tree("stuck", "0");
        let stuck = root.join("ipv4/conf/all/send_redirects");
        std::fs::remove_file(&stuck).unwrap();
        std::fs::create_dir(stuck).unwrap();
        let report = enforce_in(&root, ["eth0.5", "../../etc"]);
        assert!(!report.holds());
        assert!(report.unfixable[0].to_string().contains("net.ipv4.conf.all.send_redirects"));
        // Red when the kernel calls itself a router while the wall has a hole.
        assert_eq!(std::fs::read_to_string(root.join("ipv6/conf/eth0.5/forwarding")).unwrap().trim(), "0");
        std::fs::remove_dir_all(root).unwrap();
    }
}
