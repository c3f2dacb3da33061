//! Implements `port release`, which detaches the program from interfaces and removes them from the nftables
//! rules. If no interface is named, it removes the whole nftables table, the copy of its rules that is
//! restored at boot, and the unreachable routes for tunnel prefixes. The command refuses to run if it can
//! connect to the daemon's control socket.

use super::OutputFormat;
use super::output::{print, print_json};
use serde::Serialize;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_config::{
    CONTROL_SOCKET_DEFAULT, NFT_INTERFACE_SET, NFT_RELEASED_SET, PORT_MEMORY_FILE_NAME, SAVED_SERVICES_FILE,
    is_valid_nft_interface_name,
};
use tidegate_netlink::UnreachableRoutes;
use tidegate_util::files::{remove_durably, write_durably};
use tidegate_xdp::port::{InterfaceInfo, PortSelector};
use tidegate_xdp::program;

/// The result, as printed by `-o json`.
#[derive(Serialize)]
struct ReleaseOutput {
    /// Interfaces from which the program was detached.
    #[serde(rename = "released")]
    released_interfaces: Vec<String>,
    /// Interfaces that were named but had no program attached.
    #[serde(rename = "untouched")]
    interfaces_without_program: Vec<String>,
}

/// Detaches the program from `interfaces`. If the list is empty, detaches it from every interface that
/// has it, and also removes Tidegate's nftables table, saved rules and unreachable routes. With `keep_rules`,
/// the table and the saved rules stay as they are.
pub(super) fn run(
    control_socket: &Path,
    interfaces: Vec<String>,
    keep_rules: bool,
    output: OutputFormat,
) -> CommandResult {
    if UnixStream::connect(control_socket).is_ok() {
        return Err(CommandFailure::new(
            Exit::Refused,
            format!(
                "nothing was released: the daemon is running (control socket {}) and needs the programs \
                 to forward traffic\n  help: stop the daemon first: `systemctl stop tidegate`",
                control_socket.display()
            ),
        ));
    }
    let saved_rules: Option<&Path> = (!is_lab_node(control_socket)).then_some(Path::new(SAVED_SERVICES_FILE));
    if interfaces.is_empty() {
        if !keep_rules {
            saved_rules.map_or(Ok(()), |file| forget_ports(file, None))?;
            saved_rules.map_or(Ok(()), delete_saved_rules)?;
            run_nft("delete table inet tidegate");
        }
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
        if !keep_rules && is_valid_nft_interface_name(&port.name) {
            let commands: String = release_commands(&port.name);
            saved_rules.map_or(Ok(()), |file| forget_ports(file, Some(&port.name)))?;
            saved_rules.map_or(Ok(()), |file| append_to_saved_rules(file, &commands))?;
            run_nft(&commands);
        }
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
            "no interface has the Tidegate program attached\n".to_owned()
        }
        result => {
            line("released", &result.released_interfaces)
                + &line(
                    "these interfaces had no Tidegate program to detach",
                    &result.interfaces_without_program,
                )
        }
    })?;
    Ok(Exit::Ok)
}

/// Runs `nft` and ignores errors. Usually `nft` or the table does not exist, and there is nothing to remove.
fn run_nft(commands: &str) {
    let _ = Command::new("nft").arg(commands).stderr(Stdio::null()).status();
}

/// Returns `nft` commands that take an interface out of the rules, whether or not it is in them.
fn release_commands(interface: &str) -> String {
    let element: String = format!("element inet tidegate {NFT_INTERFACE_SET} {{ \"{interface}\" }}");
    format!(
        "add {element}; delete {element}; add set inet tidegate {NFT_RELEASED_SET} {{ type ifname; }}; \
         add element inet tidegate {NFT_RELEASED_SET} {{ \"{interface}\" }}\n"
    )
}

/// Deletes what the daemon remembers about the port on `interface`, or about all ports. The file itself stays, because
/// its absence tells the daemon that the node has been upgraded.
fn forget_ports(saved_rules: &Path, interface: Option<&str>) -> Result<(), CommandFailure> {
    let file = saved_rules.with_file_name(PORT_MEMORY_FILE_NAME);
    let edit = |bytes: Vec<u8>| {
        let memory: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let mut ports = memory["ports"].as_object().cloned().unwrap_or_default();
        ports.retain(|_, port| interface.is_some_and(|name| port["interface"]["name"] != name));
        write_durably(&file, serde_json::json!({ "ports": ports }).to_string().as_bytes(), 0o600)
    };
    match std::fs::read(&file).and_then(edit) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(CommandFailure::error(format!(
            "cannot update {}: {error}\n  help: run the command again, as root",
            file.display()
        ))),
        _ => Ok(()),
    }
}

/// Appends `commands` to the saved rules, if those exist and have a forward chain.
fn append_to_saved_rules(file: &Path, commands: &str) -> Result<(), CommandFailure> {
    let result: std::io::Result<()> = match std::fs::read_to_string(file) {
        Ok(rules) if rules.contains(NFT_INTERFACE_SET) && !rules.contains(commands) => {
            write_durably(file, (rules + commands).as_bytes(), 0o600)
        }
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    result.map_err(|error| {
        CommandFailure::error(format!(
            "cannot update the saved rules in {}: {error}\n  help: run the command again, as root",
            file.display()
        ))
    })
}

/// Returns true if the command addresses a node that has its own control socket and network namespace. The
/// machine's saved rules do not belong to such a node.
fn is_lab_node(control_socket: &Path) -> bool {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    control_socket != Path::new(CONTROL_SOCKET_DEFAULT)
        && namespace("1").zip(namespace("self")).is_some_and(|(machine, own)| machine != own)
}

fn delete_saved_rules(file: &Path) -> Result<(), CommandFailure> {
    remove_durably(file).map_err(|error| {
        CommandFailure::error(format!(
            "nothing was released: cannot delete the saved `services` rules in {}: {error}\n  help: run \
             `tidegate port release` again, as root",
            file.display()
        ))
    })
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

    #[test]
    fn released_ports_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let (rules, file) = (dir.path().join("services.nft"), dir.path().join(PORT_MEMORY_FILE_NAME));
        std::fs::write(&file, r#"{"ports":{"a":{"interface":{"name":"eth0"}},"b":{"interface":null}}}"#)
            .unwrap();
        for (interface, expected) in
            [(Some("eth0"), r#"{"ports":{"b":{"interface":null}}}"#), (None, r#"{"ports":{}}"#)]
        {
            forget_ports(&rules, interface).unwrap();
            assert_eq!(std::fs::read_to_string(&file).unwrap(), expected);
        }
    }

    /// Fails if a reboot undoes a release, or if saved rules without a forward chain get a command that they cannot load.
    #[test]
    fn release_is_saved_with_the_forward_chain() {
        let dir = tempfile::tempdir().unwrap();
        let (file, commands) = (dir.path().join("services.nft"), release_commands("eth1"));
        append_to_saved_rules(&file, &commands).unwrap();
        assert!(!file.exists());
        for (rules, appended) in [("chain input", ""), (NFT_INTERFACE_SET, &commands)] {
            std::fs::write(&file, rules).unwrap();
            (0..2).for_each(|_| append_to_saved_rules(&file, &commands).unwrap());
            assert_eq!(std::fs::read_to_string(&file).unwrap(), format!("{rules}{appended}"));
        }
    }
}
