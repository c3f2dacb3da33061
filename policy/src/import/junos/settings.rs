//! Imports settings outside the policies: `security flow` (J4 to J8, J20), ALGs and IPv6 forwarding. Reports
//! the settings that have no equivalent.

use super::super::draft::{Draft, DraftAging, DraftMss, DraftTcp, DraftTimeWait};
use super::super::number;
use super::super::report::{Effect, ImportReport};
use super::interfaces::is_own;
use super::policies::HOST;
use super::terms;
use super::tree::{Id, ROOT, WordTree};

const NO_IPSEC: &str = "the setting applies to GRE and IPsec tunnels, which Tidegate does not terminate";
const ONE_HELPER: &str = "Tidegate has no equivalent ALG setting (its only ALG is for FTP)";
/// Values of `application-protocol` that do not open related flows.
const LABELS: [&str; 9] = ["none", "http", "https", "imap", "imaps", "pop3", "smtp", "ssh", "telnet"];
pub(super) const FTP_OFF: &str = "the FTP ALG is disabled in Junos, but Tidegate uses the ALG in rules for \
     application `any` or `tcp-any`. To disable the ALG, define an application for TCP port 21 with `alg = \
     \"ignore\"`, and use that application in an earlier rule";

/// Returns true if the device does not forward IPv6: either the IPv6 forwarding mode is `drop`, or no mode is
/// set and the configuration does not use IPv6.
pub(super) fn is_ipv4_only(tree: &WordTree<'_>, top: Id) -> bool {
    let mode = |top| tree.value(top, &["security", "forwarding-options", "family", "inet6", "mode"]);
    // A logical system inherits the mode of the main configuration.
    match mode(top).or_else(|| mode(ROOT)).map(|mode| tree.word(mode)) {
        Some(mode) => mode == "drop",
        None => !has_ipv6(tree, top),
    }
}

fn has_ipv6(tree: &WordTree<'_>, top: Id) -> bool {
    let zones = tree.below(top, &["security", "zones", "security-zone"]);
    let own = zones.filter_map(|zone| tree.at(zone, &["address-book"]));
    let books = tree.below(top, &["security", "address-book"]).chain(own);
    let mut values =
        books.flat_map(|book| tree.below(book, &["address"])).flat_map(|address| tree.children(address));
    let is_ipv6 = |value: Id| {
        let text = tree.word(value);
        text == "range-address" && tree.children(value).any(|first| tree.word(first).contains(':'))
            || text.contains(':')
                && text.split('/').next().is_some_and(|a| a.parse::<std::net::Ipv6Addr>().is_ok())
    };
    families(tree, top).any(|family| tree.word(family) == "inet6") || values.any(is_ipv6)
}

/// Imports the flow settings, and marks the supported hierarchies and ALG statements as imported or not
/// imported.
pub(super) fn write(tree: &mut WordTree<'_>, top: Id, draft: &mut Draft) {
    for part in ["policies", "address-book", "zones", "flow", "nat"] {
        if let Some(id) = tree.at(top, &["security", part]) {
            tree.judge(id, "");
        }
    }
    if let Some(id) = tree.at(top, &["applications"]) {
        tree.judge(id, "");
    }
    flow(tree, top, draft);
    judge_helpers(tree, top);
}

fn flow(tree: &mut WordTree<'_>, top: Id, draft: &mut Draft) {
    let mut tcp = DraftTcp::default();
    let mut aging = DraftAging::default();
    let mut taken = [false; 2];
    let groups = tree.below(top, &["security", "flow"]).collect::<Vec<_>>();
    for group in groups {
        for field in tree.children(group).collect::<Vec<_>>() {
            let value = tree.value(field, &[]).map_or("", |value| tree.word(value)).to_owned();
            let result = match (tree.word(group), tree.word(field)) {
                ("tcp-session", "time-wait-state") => {
                    time_wait(tree, field, &mut tcp).map(|()| taken[0] = true)
                }
                ("tcp-session", field) => tcp_session(field, &value, &mut tcp).map(|()| taken[0] = true),
                ("tcp-mss", "all-tcp") => {
                    let mss = tree.value(field, &["mss"]).map_or("", |mss| tree.word(mss));
                    number(mss, 64..=65_535).map(|all_tcp| draft.mss = Some(DraftMss { all_tcp }))
                }
                ("aging", field) => ageing(field, &value, &mut aging).map(|()| taken[1] = true),
                ("tcp-mss", _) => Err(NO_IPSEC.into()),
                _ => Err("Tidegate has no equivalent setting".into()),
            };
            if let Err(reason) = result {
                tree.judge(field, reason);
            }
        }
        if !["tcp-session", "tcp-mss", "aging"].contains(&tree.word(group)) {
            tree.judge(group, "Tidegate has no equivalent setting");
        }
    }
    draft.tcp = taken[0].then_some(tcp);
    draft.aging = taken[1].then(|| both_watermarks(aging));
}

fn tcp_session(field: &str, value: &str, tcp: &mut DraftTcp) -> Result<(), String> {
    match field {
        "rst-invalidate-session" => tcp.rst_invalidate = Some(true),
        "fin-invalidate-session" => tcp.fin_invalidate = Some(true),
        "no-syn-check" => tcp.syn_check = Some(false),
        "strict-syn-check" => tcp.strict_syn_check = Some(true),
        "no-sequence-check" => tcp.sequence_check = Some(false),
        "rst-sequence-check" => tcp.rst_sequence_check = Some(true),
        "tcp-initial-timeout" => tcp.initial_timeout = Some(number(value, 4..=300)?),
        "no-syn-check-in-tunnel" => return Err(NO_IPSEC.into()),
        _ => return Err("Tidegate has no equivalent setting".into()),
    }
    Ok(())
}

fn time_wait(tree: &WordTree<'_>, id: Id, tcp: &mut DraftTcp) -> Result<(), String> {
    for field in tree.children(id) {
        match tree.word(field) {
            "session-timeout" => {
                let value = tree.value(field, &[]).map_or("", |value| tree.word(value));
                tcp.time_wait = Some(DraftTimeWait::Seconds(number(value, 2..=600)?));
            }
            "session-ageout" => tcp.time_wait = Some(DraftTimeWait::Word("ageout")),
            "apply-to-half-close-state" => tcp.half_close_time_wait = Some(true),
            _ => return Err("Tidegate has no equivalent setting".into()),
        }
    }
    Ok(())
}

fn ageing(field: &str, value: &str, aging: &mut DraftAging) -> Result<(), String> {
    match field {
        "early-ageout" => aging.early_ageout = Some(number(value, 1..=65_535)?),
        "high-watermark" => aging.high_watermark = Some(number(value, 0..=100)?),
        "low-watermark" => aging.low_watermark = Some(number(value, 0..=100)?),
        _ => return Err("Tidegate has no equivalent ageing setting".into()),
    }
    Ok(())
}

/// Defaults the low watermark to the high watermark. Without a low watermark, Junos stops aggressive ageing
/// below the high watermark.
fn both_watermarks(aging: DraftAging) -> DraftAging {
    let high = aging.high_watermark.filter(|high| *high < 100);
    DraftAging { low_watermark: aging.low_watermark.or(high), ..aging }
}

fn judge_helpers(tree: &mut WordTree<'_>, top: Id) {
    for helper in tree.below(top, &["security", "alg"]).collect::<Vec<_>>() {
        let disabled = tree.at(helper, &["disable"]);
        tree.judge(helper, ONE_HELPER);
        let Some(disabled) = disabled else { continue };
        // `disable` counts as imported, because an ALG that Tidegate does not have is always off. A disabled
        // FTP ALG is handled where the applications are imported.
        tree.judge(disabled, "");
    }
}

/// Reports packet mode, `junos-host` policies and unsupported application settings. Returns the statements
/// that are not imported, each with the reason.
pub(super) fn tell_missing(tree: &WordTree<'_>, top: Id, report: &mut ImportReport) -> Vec<(Id, String)> {
    if packet_mode(tree, top) {
        let said = "The Junos device runs in packet mode and does not enforce its security policies. \
            Tidegate will enforce them";
        report.remarks.push(said.to_owned());
    }
    let mut policies = tree.below(top, &["security", "policies", "from-zone"]);
    if let Some(own) = policies.find_map(|from| tree.at(from, &["to-zone", HOST])) {
        let said = "policies for traffic to the firewall itself (`junos-host`) are not imported; in \
             Tidegate, each zone's `services` list controls that traffic";
        report.finding(tree.line(own), said, Effect::Missing, None);
    }
    let applications = tree.said(top, &["applications", "application"]);
    let terms = applications.flat_map(|application| tree.said(application, &["term"]).chain([application]));
    let mut judged = Vec::new();
    for field in terms.flat_map(|term| tree.said(term, &[])) {
        let value = tree.value(field, &[]).map_or("", |value| tree.word(value));
        let (said, decides) = match tree.word(field) {
            "alg" | "application-protocol" if !terms::HELPERS.contains(&value) => (
                format!(
                    "the {value} ALG is not supported; Tidegate has only an FTP ALG. The application is \
                     imported without its ALG, so related flows on other ports need their own rules"
                ),
                !LABELS.contains(&value) && tree.at(top, &["security", "alg", value, "disable"]).is_none(),
            ),
            "inactivity-timeout" if terms::timeout(value).is_none() => (
                format!(
                    "`inactivity-timeout {value}` is not a valid timeout and is ignored; the protocol's \
                     default applies"
                ),
                true,
            ),
            _ => continue,
        };
        if decides {
            report.finding(tree.line(field), &said, Effect::Missing, None);
        }
        judged.push((field, said));
    }
    judged
}

/// Returns true if the device runs in packet mode, that is, forwards all address families statelessly.
fn packet_mode(tree: &WordTree<'_>, top: Id) -> bool {
    let mode = tree.value(top, &["security", "forwarding-options", "family", "mpls", "mode"]);
    mode.is_some_and(|mode| tree.word(mode) == "packet-based")
}

/// Returns the `family` nodes of all interfaces that forward transit traffic.
fn families<'a>(tree: &'a WordTree<'_>, top: Id) -> impl Iterator<Item = Id> + 'a {
    let interfaces = tree.below(top, &["interfaces"]).filter(move |interface| !is_own(tree.word(*interface)));
    let units = interfaces.flat_map(|interface| tree.below(interface, &["unit"]));
    units.flat_map(|unit| tree.below(unit, &["family"]))
}
