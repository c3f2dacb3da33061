//! Implements `status`, `port list` and `drops`.

mod summary;

use super::OutputFormat;
use super::output::{
    bytes, note_unanswered, or_dash, print_facts, print_json, print_table, print_value, table,
};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{Drops, PortList, PortShow, Status};

/// Runs `status`. The exit code is 5 if the node is degraded.
pub(super) async fn status(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let s: Status = client.get(question::Status).await?;
    let exit = if s.degraded.is_empty() { Exit::Ok } else { Exit::Degraded };
    match output {
        OutputFormat::Json => print_json(&s)?,
        OutputFormat::Table => print_facts(&summary::lines(&s, false))?,
        OutputFormat::Wide => print_facts(&summary::lines(&s, true))?,
    }
    Ok(exit)
}

/// Runs `port list`.
pub(super) async fn ports(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let list: PortList = client.get(question::Ports).await?;
    match output {
        OutputFormat::Json => print_json(&list)?,
        OutputFormat::Table => print_table(
            &[
                "PORT",
                "ZONE",
                "INTERFACE",
                "STATE",
                "XDP",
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
                        .map_or_else(|| p.state.to_string(), |why| format!("{}: {why}", p.state)),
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
                "QUEUES",
                "XDP",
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
            list.ports.iter().map(wide_row),
        )?,
    }
    Ok(Exit::Ok)
}

fn wide_row(p: &PortShow) -> Vec<String> {
    let drops: Vec<String> =
        p.kernel_counters.iter().filter(|(_, n)| **n > 0).map(|(k, n)| format!("{k} {n}")).collect();
    vec![
        p.name.clone(),
        p.id.to_string(),
        p.zone.clone(),
        or_dash(p.interface.as_deref()),
        or_dash(p.ifindex),
        p.state.to_string(),
        or_dash(p.problem.as_deref()),
        or_dash(p.note.as_deref()),
        p.select.clone(),
        or_dash(p.mac.as_deref()),
        or_dash(p.mtu),
        p.queues.to_string(),
        or_dash(p.xdp_mode.as_ref()),
        or_dash(p.socket_mode.as_ref()),
        if p.partial_checksums { "yes" } else { "no" }.to_owned(),
        if p.express { "yes".to_owned() } else { or_dash(p.no_express.as_deref()) },
        or_dash(Some(p.addresses.join(" ")).filter(|a| !a.is_empty())),
        p.rx_packets.to_string(),
        bytes(p.rx_bytes),
        p.tx_packets.to_string(),
        bytes(p.tx_bytes),
        p.opened.to_string(),
        or_dash(Some(drops.join(", ")).filter(|d| !d.is_empty())),
    ]
}

/// Runs `drops`.
pub(super) async fn drops(client: &ControlClient, output: OutputFormat, nonzero: bool) -> VerbResult {
    let mut drops: Drops = client.get(question::Drops).await?;
    if nonzero {
        drops.reasons.retain(|d| d.packets > 0);
    }
    print_value(output, &drops, |drops| {
        table(
            &["REASON", "PACKETS", "DESCRIPTION"],
            drops
                .reasons
                .iter()
                .map(|d| vec![d.reason.clone(), d.packets.to_string(), d.description.clone()])
                .chain([vec!["total".to_owned(), drops.total.to_string(), String::new()]]),
        )
    })?;
    Ok(note_unanswered(&drops.unanswered_workers))
}
