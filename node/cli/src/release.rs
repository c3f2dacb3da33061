//! Implements `port release`, which detaches the XDP program from interfaces. If no interface is named, it
//! also removes the nftables table that enforces the zones' `services`, the copy of those rules that is
//! restored at boot, and the unreachable routes for tunnel prefixes. The command refuses to run if it can
//! connect to the daemon's control socket.

use super::OutputFormat;
use super::output::{print, print_json};
use serde::Serialize;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_config::{CONTROL_SOCKET_DEFAULT, SAVED_SERVICES_FILE};
use tidegate_netlink::UnreachableRoutes;
use tidegate_xdp::port::{InterfaceInfo, PortSelector};
use tidegate_xdp::program;

/// The result, as printed by `-o json`.
#[derive(Serialize)]
struct ReleaseOutput {
    /// Interfaces from which the XDP program was detached.
    #[serde(rename = "released")]
    released_interfaces: Vec<String>,
    /// Interfaces that were named but had no program attached.
    #[serde(rename = "untouched")]
    interfaces_without_program: Vec<String>,
}

/// Detaches the XDP program from `interfaces`. If the list is empty, detaches it from every interface that
/// has it, and also removes Tidegate's nftables table, saved rules and unreachable routes.
pub(super) fn run(control_socket: &Path, interfaces: Vec<String>, output: OutputFormat) -> CommandResult {
    if UnixStream::connect(control_socket).is_ok() {
        return Err(CommandFailure::new(
            Exit::Refused,
            format!(
                "nothing was released: the daemon is running (control socket {}) and needs the XDP programs \
                 to forward traffic\n  help: stop the daemon first: `systemctl stop tidegate`",
                control_socket.display()
            ),
        ));
    }
    if interfaces.is_empty() {
        if !is_lab_node(control_socket) {
            delete_saved_rules(Path::new(SAVED_SERVICES_FILE))?;
        }
        // Ignore all errors. Usually `nft` or the table does not exist, and there is nothing to remove.
        let delete_table_args = ["delete", "table", "inet", "tidegate"];
        let _ = Command::new("nft").args(delete_table_args).stderr(Stdio::null()).status();
        remove_unreachable_routes().map_err(|error| {
            CommandFailure::error(format!(
                "no interface was released. Tidegate must first delete its VPN routes from the kernel, and \
                 that failed: {error}\n  help: run `tidegate port release` again, as root"
            ))
        })?;
    }
    let port_error = |e: tidegate_xdp::error::PortError| CommandFailure::error(e.to_string());
    let names = if interfaces.is_empty() {
        program::interfaces_with_tidegate_program().map_err(port_error)?
    } else {
        interfaces
    };
    // Resolve all interfaces before changing any of them.
    let ports = names.into_iter().map(|name| InterfaceInfo::find(&PortSelector::Name(name)));
    let ports: Vec<InterfaceInfo> = ports.collect::<Result<_, _>>().map_err(port_error)?;
    let mut result =
        ReleaseOutput { released_interfaces: Vec::new(), interfaces_without_program: Vec::new() };
    for port in ports {
        let was_attached = program::detach(&port).map_err(port_error)?;
        if was_attached { &mut result.released_interfaces } else { &mut result.interfaces_without_program }
            .push(port.name);
    }
    if output == OutputFormat::Json {
        print_json(&result)?;
        return Ok(Exit::Ok);
    }
    let line = |label: &str, names: &[String]| match names {
        [] => String::new(),
        names => format!("{label}: {}\n", names.join(", ")),
    };
    print(&match &result {
        ReleaseOutput { released_interfaces: released, interfaces_without_program: untouched }
            if released.len() + untouched.len() == 0 =>
        {
            "no interface has the Tidegate XDP program attached\n".to_owned()
        }
        result => {
            line("XDP program detached from", &result.released_interfaces)
                + &line(
                    "these interfaces had no Tidegate XDP program to detach",
                    &result.interfaces_without_program,
                )
        }
    })?;
    Ok(Exit::Ok)
}

/// Returns true if the command addresses a node that has its own control socket and network namespace. The
/// machine's saved rules do not belong to such a node.
fn is_lab_node(control_socket: &Path) -> bool {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    control_socket != Path::new(CONTROL_SOCKET_DEFAULT)
        && namespace("1").zip(namespace("self")).is_some_and(|(machine, own)| machine != own)
}

fn delete_saved_rules(file: &Path) -> Result<(), CommandFailure> {
    match std::fs::remove_file(file) {
        // On a read-only file system, even the deletion of a missing file fails.
        Err(error) if !matches!(file.try_exists(), Ok(false)) => Err(CommandFailure::error(format!(
            "nothing was released: cannot delete the saved `services` rules in {}: {error}\n  help: run \
             `tidegate port release` again, as root",
            file.display()
        ))),
        _ => Ok(()),
    }
}

fn remove_unreachable_routes() -> std::io::Result<()> {
    let runtime: tokio::runtime::Runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(UnreachableRoutes::default().install())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the rules survive a release, if a second release fails, or if a failed deletion is ignored.
    #[test]
    fn saved_rules_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("services.nft");
        std::fs::write(&file, "rules").unwrap();
        for _ in 0..2 {
            delete_saved_rules(&file).unwrap();
            assert!(!file.exists());
        }
        assert!(delete_saved_rules(dir.path()).is_err());
    }
}
