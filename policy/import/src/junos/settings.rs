//! Imports settings outside the policies: `security flow` (J4 to J8 and J20 in
//! `docs/reference/session-behaviour.md`), ALGs and IPv6 forwarding. Reports the settings that have no
//! equivalent.

use super::super::draft::{DraftAging, DraftMss, DraftMssLimit, DraftPolicy, DraftTcp, DraftTimeWait};
use super::super::parse_number;
use super::super::report::{ImportReport, TrafficEffect};
use super::interfaces::is_loopback_or_management;
use super::policies::HOST_ZONE;
use super::terms;
use super::tree::{ConfigTree, ROOT, StatementId};

const TUNNEL_SETTING_SKIP_REASON: &str =
    "the setting applies to GRE and IPsec tunnels, which Tidegate does not terminate";
const ALG_SETTING_REASON: &str = "Tidegate has no equivalent ALG setting (its only ALG is for FTP)";
/// Values of `application-protocol` that do not open related flows.
const PROTOCOLS_WITHOUT_RELATED_FLOWS: [&str; 9] =
    ["none", "http", "https", "imap", "imaps", "pop3", "smtp", "ssh", "telnet"];
pub(super) const FTP_ALG_DISABLED_FINDING: &str = "the FTP ALG is disabled in Junos, but Tidegate uses the ALG in rules for \
     application `any` or `tcp-any`. To disable the ALG, define an application for TCP port 21 with `alg = \
     \"ignore\"`, and use that application in an earlier rule";

/// Returns true if the device does not forward IPv6: either the IPv6 forwarding mode is `drop` or unknown,
/// or no mode is set and the configuration does not use IPv6.
pub(super) fn is_ipv4_only(tree: &ConfigTree<'_>, root: StatementId) -> bool {
    let mode = |root| tree.value_at(root, &["security", "forwarding-options", "family", "inet6", "mode"]);
    // A logical system inherits the mode of the main configuration.
    match mode(root).or_else(|| mode(ROOT)).map(|mode| tree.word(mode)) {
        Some(mode) => !["flow-based", "packet-based"].contains(&mode),
        None => !config_uses_ipv6(tree, root),
    }
}

fn config_uses_ipv6(tree: &ConfigTree<'_>, root: StatementId) -> bool {
    let zones = tree.active_children_at(root, &["security", "zones", "security-zone"]);
    let zone_address_books = zones.filter_map(|zone| tree.find_active_path(zone, &["address-book"]));
    let address_books =
        tree.active_children_at(root, &["security", "address-book"]).chain(zone_address_books);
    let mut values = address_books
        .flat_map(|address_book| tree.active_children_at(address_book, &["address"]))
        .flat_map(|address| tree.active_children(address));
    let is_ipv6 = |value: StatementId| {
        let text = tree.word(value);
        text == "range-address" && tree.active_children(value).any(|first| tree.word(first).contains(':'))
            || text.contains(':')
                && text.split('/').next().is_some_and(|a| a.parse::<std::net::Ipv6Addr>().is_ok())
    };
    transit_family_nodes(tree, root).any(|family| tree.word(family) == "inet6") || values.any(is_ipv6)
}

/// Imports the flow settings, and marks the supported hierarchies and ALG statements as imported or not
/// imported.
pub(super) fn write_settings(tree: &mut ConfigTree<'_>, root: StatementId, draft: &mut DraftPolicy) {
    for hierarchy in ["policies", "address-book", "zones", "flow", "nat"] {
        if let Some(id) = tree.find_active_path(root, &["security", hierarchy]) {
            tree.set_import_status(id, "");
        }
    }
    if let Some(id) = tree.find_active_path(root, &["applications"]) {
        tree.set_import_status(id, "");
    }
    import_flow_settings(tree, root, draft);
    set_alg_import_statuses(tree, root);
}

fn import_flow_settings(tree: &mut ConfigTree<'_>, root: StatementId, draft: &mut DraftPolicy) {
    let mut tcp = DraftTcp::default();
    let mut aging = DraftAging::default();
    let mut is_configured = [false; 2];
    let sections = tree.active_children_at(root, &["security", "flow"]).collect::<Vec<_>>();
    for section in sections {
        for field in tree.active_children(section).collect::<Vec<_>>() {
            let value = tree.value_at(field, &[]).map_or("", |value| tree.word(value)).to_owned();
            let result = match (tree.word(section), tree.word(field)) {
                ("tcp-session", "time-wait-state") => {
                    import_time_wait(tree, field, &mut tcp).map(|()| is_configured[0] = true)
                }
                ("tcp-session", field) => {
                    import_tcp_session_option(field, &value, &mut tcp).map(|()| is_configured[0] = true)
                }
                ("tcp-mss", "all-tcp") => {
                    let mss = tree.value_at(field, &["mss"]).map_or("", |mss| tree.word(mss));
                    parse_number(mss, 64..=65_535)
                        .map(|mss| draft.mss = Some(DraftMss { all_tcp: DraftMssLimit::Bytes(mss) }))
                }
                ("aging", field) => {
                    import_ageing_option(field, &value, &mut aging).map(|()| is_configured[1] = true)
                }
                ("tcp-mss", _) => Err(TUNNEL_SETTING_SKIP_REASON.into()),
                _ => Err("Tidegate has no equivalent setting".into()),
            };
            if let Err(reason) = result {
                tree.set_import_status(field, reason);
            }
        }
        if !["tcp-session", "tcp-mss", "aging"].contains(&tree.word(section)) {
            tree.set_import_status(section, "Tidegate has no equivalent setting");
        }
    }
    // A policy cannot disable a check and enable its stricter form, so the stricter setting wins.
    tcp.syn_check = tcp.syn_check.filter(|_| tcp.strict_syn_check.is_none());
    tcp.sequence_check = tcp.sequence_check.filter(|_| tcp.rst_sequence_check.is_none());
    draft.tcp = is_configured[0].then_some(tcp);
    draft.aging = is_configured[1].then(|| with_default_low_watermark(aging));
}

fn import_tcp_session_option(field: &str, value: &str, tcp: &mut DraftTcp) -> Result<(), String> {
    match field {
        "rst-invalidate-session" => tcp.rst_invalidate = Some(true),
        "fin-invalidate-session" => tcp.fin_invalidate = Some(true),
        "no-syn-check" => tcp.syn_check = Some(false),
        "strict-syn-check" => tcp.strict_syn_check = Some(true),
        "no-sequence-check" => tcp.sequence_check = Some(false),
        "rst-sequence-check" => tcp.rst_sequence_check = Some(true),
        "tcp-initial-timeout" => tcp.initial_timeout_s = Some(parse_number(value, 4..=300)?),
        "no-syn-check-in-tunnel" => return Err(TUNNEL_SETTING_SKIP_REASON.into()),
        _ => return Err("Tidegate has no equivalent setting".into()),
    }
    Ok(())
}

fn import_time_wait(tree: &ConfigTree<'_>, id: StatementId, tcp: &mut DraftTcp) -> Result<(), String> {
    for field in tree.active_children(id) {
        match tree.word(field) {
            "session-timeout" => {
                let value = tree.value_at(field, &[]).map_or("", |value| tree.word(value));
                tcp.time_wait = Some(DraftTimeWait::Seconds(parse_number(value, 2..=600)?));
            }
            "session-ageout" => tcp.time_wait = Some(DraftTimeWait::Keyword("ageout")),
            "apply-to-half-close-state" => tcp.half_close_time_wait = Some(true),
            _ => return Err("Tidegate has no equivalent setting".into()),
        }
    }
    Ok(())
}

fn import_ageing_option(field: &str, value: &str, aging: &mut DraftAging) -> Result<(), String> {
    match field {
        "early-ageout" => aging.early_ageout_s = Some(parse_number(value, 1..=65_535)?),
        "high-watermark" => aging.high_watermark_percent = Some(parse_number(value, 1..=100)?),
        "low-watermark" => aging.low_watermark_percent = Some(parse_number(value, 1..=100)?),
        _ => return Err("Tidegate has no equivalent ageing setting".into()),
    }
    Ok(())
}

/// Defaults and limits the low watermark to the high watermark. Without a low watermark, Junos stops aggressive
/// ageing below the high watermark.
fn with_default_low_watermark(aging: DraftAging) -> DraftAging {
    let high = aging.high_watermark_percent.filter(|high| *high < 100);
    DraftAging { low_watermark_percent: aging.low_watermark_percent.into_iter().chain(high).min(), ..aging }
}

fn set_alg_import_statuses(tree: &mut ConfigTree<'_>, root: StatementId) {
    for alg in tree.active_children_at(root, &["security", "alg"]).collect::<Vec<_>>() {
        let disabled = tree.find_active_path(alg, &["disable"]);
        tree.set_import_status(alg, ALG_SETTING_REASON);
        let Some(disabled) = disabled else { continue };
        // `disable` counts as imported, because an ALG that Tidegate does not have is always off. A disabled
        // FTP ALG is handled where the applications are imported.
        tree.set_import_status(disabled, "");
    }
}

/// Reports packet mode, `junos-host` policies and unsupported application settings. Returns the statements
/// that are not imported, each with the reason.
pub(super) fn report_unsupported_settings(
    tree: &ConfigTree<'_>,
    root: StatementId,
    report: &mut ImportReport,
) -> Vec<(StatementId, String)> {
    if is_packet_mode(tree, root) {
        let message = "The Junos device runs in packet mode and does not enforce its security policies. \
            Tidegate will enforce them";
        report.remarks.push(message.to_owned());
    }
    let mut policies = tree.active_children_at(root, &["security", "policies", "from-zone"]);
    if let Some(host_policies) =
        policies.find_map(|from| tree.find_active_path(from, &["to-zone", HOST_ZONE]))
    {
        let message = "policies for traffic to the firewall itself (`junos-host`) are not imported; in \
             Tidegate, each zone's `services` list controls that traffic";
        report.add_finding(tree.line(host_policies), message, TrafficEffect::NotImported, None);
    }
    let applications = tree.statements_at(root, &["applications", "application"]);
    let terms =
        applications.flat_map(|application| tree.statements_at(application, &["term"]).chain([application]));
    let mut statuses = Vec::new();
    for field in terms.flat_map(|term| tree.statements_at(term, &[])) {
        let value = tree.value_at(field, &[]).map_or("", |value| tree.word(value));
        let (message, affects_traffic) = match tree.word(field) {
            "alg" | "application-protocol" if !terms::SUPPORTED_ALGS.contains(&value) => (
                format!(
                    "the {value} ALG is not supported; Tidegate has only an FTP ALG. The application is \
                     imported without its ALG, so related flows on other ports need their own rules"
                ),
                !PROTOCOLS_WITHOUT_RELATED_FLOWS.contains(&value)
                    && tree.find_active_path(root, &["security", "alg", value, "disable"]).is_none(),
            ),
            "inactivity-timeout" if terms::parse_timeout(value).is_none() => (
                format!(
                    "`inactivity-timeout {value}` is not a valid timeout and is ignored; the protocol's \
                     default applies"
                ),
                true,
            ),
            _ => continue,
        };
        if affects_traffic {
            report.add_finding(tree.line(field), &message, TrafficEffect::NotImported, None);
        }
        statuses.push((field, message));
    }
    statuses
}

/// Returns true if the device runs in packet mode, that is, forwards all address families statelessly.
fn is_packet_mode(tree: &ConfigTree<'_>, root: StatementId) -> bool {
    let mode = tree.value_at(root, &["security", "forwarding-options", "family", "mpls", "mode"]);
    mode.is_some_and(|mode| tree.word(mode) == "packet-based")
}

/// Returns the `family` nodes of all interfaces that forward transit traffic.
fn transit_family_nodes<'a>(
    tree: &'a ConfigTree<'_>,
    root: StatementId,
) -> impl Iterator<Item = StatementId> + 'a {
    let interfaces = tree
        .active_children_at(root, &["interfaces"])
        .filter(move |interface| !is_loopback_or_management(tree.word(*interface)));
    let units = interfaces.flat_map(|interface| tree.active_children_at(interface, &["unit"]));
    units.flat_map(|unit| tree.active_children_at(unit, &["family"]))
}
