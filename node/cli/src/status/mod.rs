//! Implements `status`, `port list` and the counters of `drops`.

mod old_cluster;
mod require;
mod summary;

use super::output::{
    format_bytes, format_table, or_dash, print_as_json_or_text, print_fields, print_json, print_table,
    warn_unanswered_workers,
};
use super::{OutputFormat, StatusArgs};
use require::{Outcome, Report};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{DropsResponse, PortDetails, PortList, Status};

/// Runs `status`. The exit code is 5 if the requirement is not met or, without one, if the node is degraded.
pub(super) async fn run_status(
    client: &ControlClient,
    output: OutputFormat,
    arguments: &StatusArgs,
) -> CommandResult {
    let Some(requirement) = arguments.require else {
        let status = client.get(request::Status).await?;
        print_status(output, &status)?;
        return Ok(if status.degraded_reasons.is_empty() { Exit::Ok } else { Exit::Degraded });
    };
    let Outcome { report, shortfall, .. } =
        require::wait_for(client, requirement, arguments.wait.unwrap_or_default()).await?;
    match report {
        Report::Parsed(status) => print_status(output, &status)?,
        Report::Unparsed(json) if output == OutputFormat::Json => print_json(&json)?,
        Report::Unparsed(_) => {}
    }
    shortfall.map_or(Ok(Exit::Ok), |message| Err(CommandFailure::new(Exit::Degraded, message)))
}

fn print_status(output: OutputFormat, status: &Status) -> Result<(), CommandFailure> {
    match output {
        OutputFormat::Json => print_json(status),
        OutputFormat::Table => print_fields(&summary::status_lines(status, false)),
        OutputFormat::Wide => print_fields(&summary::status_lines(status, true)),
    }
}

pub(super) async fn run_port_list(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let list: PortList = client.get(request::Ports).await?;
    match output {
        OutputFormat::Json => print_json(&list)?,
        OutputFormat::Table => print_table(
            &[
                "PORT",
                "ZONE",
                "INTERFACE",
                "STATE",
                "MODE",
                "SOCKETS",
                "ADDRESSES",
                "RX PACKETS",
                "TX PACKETS",
            ],
            list.ports.iter().map(|p| {
                vec![
                    p.name.clone(),
                    p.zone.clone(),
                    or_dash(p.interface.as_deref()),
                    p.problem
                        .as_ref()
                        .map_or_else(|| p.state.to_string(), |problem| format!("{}: {problem}", p.state)),
                    or_dash(p.xdp_mode.as_ref()),
                    or_dash(p.socket_mode.as_ref()),
                    or_dash(Some(p.addresses.join(" ")).filter(|a| !a.is_empty())),
                    p.rx_packets.to_string(),
                    p.tx_packets.to_string(),
                ]
            }),
        )?,
        OutputFormat::Wide => print_table(
            &[
                "PORT",
                "ID",
                "ZONE",
                "INTERFACE",
                "INDEX",
                "STATE",
                "PROBLEM",
                "NOTE",
                "SELECT",
                "MAC",
                "MTU",
                "MEMBERS",
                "QUEUES",
                "MODE",
                "SOCKETS",
                "CSUM-OFFLOAD",
                "FAST-PATH",
                "ADDRESSES",
                "RX PACKETS",
                "RX",
                "TX PACKETS",
                "TX",
                "OPENED",
                "KERNEL",
            ],
            list.ports.iter().map(wide_port_row),
        )?,
    }
    Ok(Exit::Ok)
}

fn wide_port_row(port: &PortDetails) -> Vec<String> {
    let drops: Vec<String> =
        port.kernel_counters.iter().filter(|(_, n)| **n > 0).map(|(k, n)| format!("{k} {n}")).collect();
    let members: Vec<String> = port
        .bond_members
        .iter()
        .map(|m| format!("{} ({})", m.interface, if m.is_active { "active" } else { "inactive" }))
        .collect();
    vec![
        port.name.clone(),
        port.id.to_string(),
        port.zone.clone(),
        or_dash(port.interface.as_deref()),
        or_dash(port.ifindex),
        port.state.to_string(),
        or_dash(port.problem.as_deref()),
        or_dash(port.note.as_deref()),
        port.interface_selector.clone(),
        or_dash(port.mac.as_deref()),
        or_dash(port.mtu),
        or_dash(Some(members.join(", ")).filter(|m| !m.is_empty())),
        port.queues.to_string(),
        or_dash(port.xdp_mode.as_ref()),
        or_dash(port.socket_mode.as_ref()),
        if port.may_receive_partial_checksums { "yes" } else { "no" }.to_owned(),
        if port.is_fastpath_available {
            "yes".to_owned()
        } else {
            or_dash(port.no_fastpath_reason.as_deref())
        },
        or_dash(Some(port.addresses.join(" ")).filter(|a| !a.is_empty())),
        port.rx_packets.to_string(),
        format_bytes(port.rx_bytes),
        port.tx_packets.to_string(),
        format_bytes(port.tx_bytes),
        port.times_opened.to_string(),
        or_dash(Some(drops.join(", ")).filter(|d| !d.is_empty())),
    ]
}

/// Runs `drops` without `--follow`. With `nonzero`, omits the reasons whose counter is zero.
pub(super) async fn run_drop_counters(
    client: &ControlClient,
    output: OutputFormat,
    nonzero: bool,
) -> CommandResult {
    let mut drops: DropsResponse = client.get(request::Drops).await?;
    if nonzero {
        drops.reasons.retain(|d| d.packets > 0);
    }
    print_as_json_or_text(output, &drops, |drops| {
        format_table(
            &["REASON", "PACKETS", "DESCRIPTION"],
            drops
                .reasons
                .iter()
                .map(|d| vec![d.reason.clone(), d.packets.to_string(), d.description.clone()])
                .chain([vec!["total".to_owned(), drops.total.to_string(), String::new()]]),
        ) + &drops
            .last_reverse_path_drop
            .as_ref()
            .map(|it| format!("\nlatest reverse_path drop, {it}\n"))
            .unwrap_or_default()
    })?;
    Ok(warn_unanswered_workers(&drops.unanswered_workers))
}
