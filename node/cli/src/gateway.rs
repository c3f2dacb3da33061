//! The `gateway sessions`, `show` and `clear` commands.

use super::OutputFormat;
use super::missed_change::warn_missed_change;
use super::output::{format_bytes, format_duration, or_dash, print, print_fields, print_json, print_table};
use super::prompt::{confirm, require_yes_or_terminal};
use std::time::{Duration, SystemTime};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{
    FederationInfo, GatewayClearRequest, GatewayClearResponse, GatewaySessions, GatewayStatus, ReasonCount,
    TunnelAppInfo, UsageCounts, WireGuardPeerStatus,
};

pub(super) async fn run_sessions(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let sessions: GatewaySessions = client.get(request::GatewaySessions).await?;
    if output == OutputFormat::Json {
        print_json(&sessions)?;
        return Ok(Exit::Ok);
    }
    let has_clients = sessions.wireguard_peers.is_empty()
        || !sessions.federations.is_empty()
        || sessions.connecting_tunnels.cumulative > 0;
    if has_clients {
        print_clients(&sessions, output)?;
    }
    if !sessions.wireguard_peers.is_empty() {
        print(if has_clients { "\n" } else { "" })?;
        let mut header = vec!["PEER", "ZONE", "ALLOWED", "ENDPOINT", "HANDSHAKE", "IN", "OUT"];
        header.extend((output == OutputFormat::Wide).then_some("PUBLIC KEY"));
        print_table(
            &header,
            sessions.wireguard_peers.iter().map(|it| peer_row(it, output == OutputFormat::Wide)),
        )?;
    }
    Ok(Exit::Ok)
}

fn peer_row(peer: &WireGuardPeerStatus, wide: bool) -> Vec<String> {
    let has_lost_keys: bool = !peer.connected && peer.handshake_age_s.is_some();
    let row = [
        peer.name.clone(),
        peer.zone.clone(),
        peer.allowed_ips.join(" "),
        or_dash(peer.endpoint.as_deref()),
        format_duration(peer.handshake_age_s) + if has_lost_keys { " (disconnected)" } else { "" },
        format_bytes(peer.rx_bytes),
        format_bytes(peer.tx_bytes),
    ];
    row.into_iter().chain(wide.then(|| peer.public_key.clone())).collect()
}

fn print_clients(sessions: &GatewaySessions, output: OutputFormat) -> Result<(), CommandFailure> {
    let usage_row = |name: &str, UsageCounts { current, peak, cumulative: total }: UsageCounts| {
        vec![name.to_owned(), current.to_string(), peak.to_string(), total.to_string()]
    };
    let states = [
        ("short-lived", sessions.connecting_tunnels),
        ("cached", sessions.active_federations),
        ("dormant", sessions.dormant_federations),
    ];
    print_table(&["STATE", "CURRENT", "PEAK", "TOTAL"], states.map(|(name, it)| usage_row(name, it)))?;
    if !sessions.federations.is_empty() {
        print("\n")?;
        let header = ["ID", "STATE", "USER", "DEVICE", "FEDERATION", "APPS", "IDLE", "EXPIRES IN"];
        print_table(
            &header,
            sessions.federations.iter().map(|it| federation_row(it, output == OutputFormat::Wide)),
        )?;
    }
    Ok(())
}

fn federation_row(federation: &FederationInfo, wide: bool) -> Vec<String> {
    let app = |app: &TunnelAppInfo| {
        let name = if app.name.is_empty() { &app.kind } else { &app.name };
        let traffic = format!(" {} in, {} out", format_bytes(app.rx_bytes), format_bytes(app.tx_bytes));
        let disconnected_note = if app.connected { "" } else { " (disconnected)" };
        format!(
            "{name} {}{}{disconnected_note}",
            app.addresses.join(" "),
            if wide { traffic } else { String::new() }
        )
    };
    let expires_in_s =
        [federation.expires_in_s, federation.dormant_expires_in_s].into_iter().flatten().reduce(f64::min);
    vec![
        federation.id.clone(),
        federation.state.clone(),
        federation.user.clone(),
        or_dash(federation.device.as_deref()),
        or_dash(federation.name.as_deref()),
        federation.apps.iter().map(app).collect::<Vec<_>>().join(", "),
        format_duration(Some(federation.idle_s)),
        format_duration(expires_in_s),
    ]
}

pub(super) async fn run_show(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let status: GatewayStatus = client.get(request::Gateway).await?;
    let exit = if status.is_serving { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&status)?;
        return Ok(exit);
    }
    let serving = match (&status.problem, status.is_serving) {
        (Some(problem), _) => format!("no ({problem})"),
        (None, true) => "yes".to_owned(),
        (None, false) => {
            format!("no, because redundancy group {} has no active node", status.redundancy_group)
        }
    };
    let format_counts = |reasons: &[ReasonCount]| {
        let nonzero: Vec<String> = reasons
            .iter()
            .filter(|it| it.count > 0)
            .map(|it| format!("{} {}", it.count, it.reason))
            .collect();
        or_dash((!nonzero.is_empty()).then(|| nonzero.join(", ")))
    };
    let authentications = status.authentications.iter().filter(|it| it.count > 0);
    let authentications: Vec<String> =
        authentications.map(|it| format!("{} {} {}", it.count, it.method, it.result)).collect();
    let mut fields = vec![
        ("node", status.node.clone()),
        ("accepting clients", serving),
        ("group", status.redundancy_group.to_string()),
    ];
    if !status.listen_addresses.is_empty() {
        fields.extend([
            ("addresses (UDP)", status.listen_addresses.join(", ")),
            ("certificate", or_dash(status.certificate_expiry_unix_s.and_then(format_expiry))),
            ("authentications", or_dash((!authentications.is_empty()).then(|| authentications.join(", ")))),
            ("tokens refused", format_counts(&status.tokens_refused)),
        ]);
    }
    if let Some(wireguard) = &status.wireguard {
        let handshakes = format!(
            "{} started by the gateway ({} answered), {} accepted from peers, {} told to retry because the \
             gateway was busy",
            wireguard.initiations_sent,
            wireguard.initiations_answered,
            wireguard.handshake_responses_sent,
            wireguard.cookie_replies_sent
        );
        fields.extend([
            ("WireGuard (UDP)", wireguard.listen_addresses.join(", ")),
            ("public key", wireguard.public_key.clone()),
            ("peers", format!("{} of {} connected", wireguard.connected_peers, wireguard.peers)),
            ("handshakes", handshakes),
        ]);
        if let Some(lead_s) = wireguard.clock_lead_s {
            let lead: String = format_duration(Some(lead_s as f64));
            fields.push(("handshake clock", format!("{lead} ahead of this node's system clock")));
        }
    }
    fields.push(("packets dropped", format_counts(&status.dropped_packets)));
    print_fields(&fields)?;
    for warning in status.revocation.iter().flat_map(|lists| &lists.warnings) {
        print(&format!("warning: {warning}\n"))?;
    }
    if status.pools.is_empty() {
        return Ok(exit);
    }
    print("\n")?;
    let pools = status.pools.iter().map(|it| {
        vec![it.auth_group.clone(), it.pool.clone(), it.used.to_string(), format_pool_size(it.size)]
    });
    print_table(&["GROUP", "POOL", "USED", "SIZE"], pools)?;
    Ok(exit)
}

fn format_expiry(unix_s: i64) -> Option<String> {
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(unix_s).ok()?);
    Some(format!("expires {}", humantime::format_rfc3339_seconds(at)))
}

fn format_pool_size(address_count: f64) -> String {
    if address_count < 1e9 { format!("{address_count:.0}") } else { format!("{address_count:.1e}") }
}

pub(super) async fn run_clear(
    client: &ControlClient,
    output: OutputFormat,
    request: GatewayClearRequest,
    yes: bool,
) -> CommandResult {
    if request.all {
        require_yes_or_terminal(yes, "this command closes all tunnels")?;
        confirm(yes, "Close all tunnels? Every client will have to authenticate again.")?;
    }
    let cleared: GatewayClearResponse = client.query(request::ClearGateway, &request).await?;
    match output {
        OutputFormat::Json => print_json(&cleared)?,
        _ => print(&format!(
            "closed {} client logins (federations) and {} tunnels\n",
            cleared.ended_federations, cleared.closed_tunnels
        ))?,
    }
    warn_missed_change(
        &cleared.unanswered_nodes,
        "If that node takes over before it reconnects, the clients may resume without logging in again",
    );
    Ok(Exit::Ok)
}
