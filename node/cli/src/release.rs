//! Implements `port release`, which detaches the XDP program from interfaces. If no interface is named, it
//! also removes the nftables table that enforces the zones' `services`, and the unreachable routes for tunnel
//! prefixes. The command refuses to run if it can connect to the daemon's control socket.

use super::OutputFormat;
use super::output::{print, print_json};
use serde::Serialize;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_netlink::UnreachableRoutes;
use tidegate_xdp::port::{CandidatePort, PortSelector};
use tidegate_xdp::program;

/// The result, as printed by `-o json`.
#[derive(Serialize)]
struct Released {
    /// Interfaces from which the XDP program was detached.
    released: Vec<String>,
    /// Interfaces that were named but had no program attached.
    untouched: Vec<String>,
}

/// Detaches the XDP program from `interfaces`. If the list is empty, detaches it from every interface that
/// has it, and also removes Tidegate's nftables table and unreachable routes.
pub(super) fn release(control: &Path, interfaces: Vec<String>, output: OutputFormat) -> VerbResult {
    if UnixStream::connect(control).is_ok() {
        return Err(VerbFailure::new(
            Exit::Refused,
            format!(
                "nothing was released: the daemon is running (control socket {}) and needs the XDP programs \
                 to forward traffic\n  help: stop the daemon first: `systemctl stop tidegate`",
                control.display()
            ),
        ));
    }
    if interfaces.is_empty() {
        // Ignore all errors. Usually `nft` or the table does not exist, and there is nothing to remove.
        let table = ["delete", "table", "inet", "tidegate"];
        let _ = Command::new("nft").args(table).stderr(Stdio::null()).status();
        remove_unreachable_routes().map_err(|error| {
            VerbFailure::error(format!(
                "no interface was released. Tidegate must first delete its VPN routes from the kernel, and \
                 that failed: {error}\n  help: run `tidegate port release` again, as root"
            ))
        })?;
    }
    let failed = |e: tidegate_xdp::error::PortError| VerbFailure::error(e.to_string());
    let names = if interfaces.is_empty() { program::interfaces().map_err(failed)? } else { interfaces };
    // Resolve all interfaces before changing any of them.
    let ports = names.into_iter().map(|name| CandidatePort::find(&PortSelector::Name(name)));
    let ports: Vec<CandidatePort> = ports.collect::<Result<_, _>>().map_err(failed)?;
    let mut all = Released { released: Vec::new(), untouched: Vec::new() };
    for port in ports {
        let was_there = program::detach(&port).map_err(failed)?;
        if was_there { &mut all.released } else { &mut all.untouched }.push(port.name);
    }
    if output == OutputFormat::Json {
        print_json(&all)?;
        return Ok(Exit::Ok);
    }
    let line = |what: &str, names: &[String]| match names {
        [] => String::new(),
        names => format!("{what}: {}\n", names.join(", ")),
    };
    print(&match &all {
        Released { released, untouched } if released.len() + untouched.len() == 0 => {
            "no interface has the Tidegate XDP program attached\n".to_owned()
        }
        all => {
            line("XDP program detached from", &all.released)
                + &line("these interfaces had no Tidegate XDP program to detach", &all.untouched)
        }
    })?;
    Ok(Exit::Ok)
}

fn remove_unreachable_routes() -> std::io::Result<()> {
    let runtime: tokio::runtime::Runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(UnreachableRoutes::default().install())
}
