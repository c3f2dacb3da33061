//! The `gateway sessions`, `show` and `clear` commands.

use super::OutputFormat;
use super::ask::{confirm, gate};
use super::output::{bytes, duration, or_dash, print, print_facts, print_json, print_table};
use std::time::{Duration, SystemTime};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    FederationShow, GatewayClear, GatewayCleared, GatewaySessions, GatewayShow, PeerShow, ReasonCount,
    TallyShow, TunnelAppShow,
};

/// Runs `gateway sessions`.
pub(super) async fn sessions(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let all: GatewaySessions = client.get(question::GatewaySessions).await?;
    if output == OutputFormat::Json {
        print_json(&all)?;
        return Ok(Exit::Ok);
    }
    let has_clients = all.peers.is_empty() || !all.federations.is_empty() || all.short_lived.total > 0;
    if has_clients {
        print_clients(&all, output)?;
    }
    if !all.peers.is_empty() {
        print(if has_clients { "\n" } else { "" })?;
        let mut header = vec!["PEER", "ZONE", "ALLOWED", "ENDPOINT", "HANDSHAKE", "IN", "OUT"];
        header.extend((output == OutputFormat::Wide).then_some("PUBLIC KEY"));
        print_table(&header, all.peers.iter().map(|it| peer_row(it, output == OutputFormat::Wide)))?;
    }
    Ok(Exit::Ok)
}

fn peer_row(it: &PeerShow, wide: bool) -> Vec<String> {
    let row = [
        it.name.clone(),
        it.zone.clone(),
        it.allowed.join(" "),
        or_dash(it.endpoint.as_deref()),
        duration(it.handshake_s),
        bytes(it.rx_bytes),
        bytes(it.tx_bytes),
    ];
    row.into_iter().chain(wide.then(|| it.public_key.clone())).collect()
}

fn print_clients(all: &GatewaySessions, output: OutputFormat) -> Result<(), VerbFailure> {
    let tally = |name: &str, TallyShow { current, peak, total }: TallyShow| {
        vec![name.to_owned(), current.to_string(), peak.to_string(), total.to_string()]
    };
    let states = [("short-lived", all.short_lived), ("cached", all.cached), ("dormant", all.dormant)];
    print_table(&["STATE", "CURRENT", "PEAK", "TOTAL"], states.map(|(name, it)| tally(name, it)))?;
    if !all.federations.is_empty() {
        print("\n")?;
        let header = ["ID", "STATE", "USER", "DEVICE", "FEDERATION", "APPS", "IDLE", "EXPIRES IN"];
        print_table(&header, all.federations.iter().map(|it| row(it, output == OutputFormat::Wide)))?;
    }
    Ok(())
}

fn row(it: &FederationShow, wide: bool) -> Vec<String> {
    let app = |app: &TunnelAppShow| {
        let name = if app.name.is_empty() { &app.kind } else { &app.name };
        let traffic = format!(" {} in, {} out", bytes(app.rx_bytes), bytes(app.tx_bytes));
        let gone = if app.connected { "" } else { " (disconnected)" };
        format!("{name} {}{}{gone}", app.addresses.join(" "), if wide { traffic } else { String::new() })
    };
    let end = [it.ends_in_s, it.destroyed_in_s].into_iter().flatten().reduce(f64::min);
    vec![
        it.id.clone(),
        it.state.clone(),
        it.user.clone(),
        or_dash(it.device.as_deref()),
        or_dash(it.federation.as_deref()),
        it.apps.iter().map(app).collect::<Vec<_>>().join(", "),
        duration(Some(it.idle_s)),
        duration(end),
    ]
}

/// Runs `gateway show`.
pub(super) async fn show(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let it: GatewayShow = client.get(question::Gateway).await?;
    let exit = if it.serves { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&it)?;
        return Ok(exit);
    }
    let serves = match (&it.problem, it.serves) {
        (Some(problem), _) => format!("no ({problem})"),
        (None, true) => "yes".to_owned(),
        (None, false) => format!("no, because redundancy group {} has no active node", it.group),
    };
    let counts = |all: &[ReasonCount]| {
        let some: Vec<String> =
            all.iter().filter(|it| it.count > 0).map(|it| format!("{} {}", it.count, it.reason)).collect();
        or_dash((!some.is_empty()).then(|| some.join(", ")))
    };
    let shown = it.authentications.iter().filter(|it| it.count > 0);
    let shown: Vec<String> = shown.map(|it| format!("{} {} {}", it.count, it.means, it.result)).collect();
    let mut facts =
        vec![("node", it.node.clone()), ("accepting clients", serves), ("group", it.group.to_string())];
    if !it.addresses.is_empty() {
        facts.extend([
            ("addresses (UDP)", it.addresses.join(", ")),
            ("certificate", or_dash(it.certificate_until_unix_s.and_then(until))),
            ("authentications", or_dash((!shown.is_empty()).then(|| shown.join(", ")))),
            ("tokens refused", counts(&it.tokens_refused)),
        ]);
    }
    if let Some(it) = &it.wireguard {
        let handshakes = format!(
            "{} started by the gateway ({} answered), {} accepted from peers, {} told to retry because the \
             gateway was busy",
            it.calls, it.calls_answered, it.responses, it.cookies
        );
        facts.extend([
            ("WireGuard (UDP)", it.addresses.join(", ")),
            ("public key", it.public_key.clone()),
            ("peers", format!("{} of {} connected", it.connected, it.peers)),
            ("handshakes", handshakes),
        ]);
    }
    facts.push(("packets dropped", counts(&it.dropped)));
    print_facts(&facts)?;
    for warning in it.revocation.iter().flat_map(|lists| &lists.warnings) {
        print(&format!("warning: {warning}\n"))?;
    }
    if it.pools.is_empty() {
        return Ok(exit);
    }
    print("\n")?;
    let pools = it
        .pools
        .iter()
        .map(|it| vec![it.group.clone(), it.pool.clone(), it.taken.to_string(), size(it.size)]);
    print_table(&["GROUP", "POOL", "USED", "SIZE"], pools)?;
    Ok(exit)
}

fn until(unix_s: i64) -> Option<String> {
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(unix_s).ok()?);
    Some(format!("expires {}", humantime::format_rfc3339_seconds(at)))
}

fn size(addresses: f64) -> String {
    if addresses < 1e9 { format!("{addresses:.0}") } else { format!("{addresses:.1e}") }
}

/// Runs `gateway clear`.
pub(super) async fn clear(
    client: &ControlClient,
    output: OutputFormat,
    wanted: GatewayClear,
    yes: bool,
) -> VerbResult {
    if wanted.all {
        gate(yes, "this command closes all tunnels")?;
        confirm(yes, "Close all tunnels? Every client will have to authenticate again.")?;
    }
    let cleared: GatewayCleared = client.ask(question::ClearGateway, &wanted).await?;
    match output {
        OutputFormat::Json => print_json(&cleared)?,
        _ => print(&format!(
            "closed {} client logins (federations) and {} tunnels\n",
            cleared.federations, cleared.tunnels
        ))?,
    }
    Ok(Exit::Ok)
}
