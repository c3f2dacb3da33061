//! Imports nftables and iptables rulesets (`docs/operating/import.md`).
//!
//! Both parsers produce a [`ruleset::Ruleset`]. Its chains are evaluated symbolically, on sets of flows
//! instead of packets, which yields a decision list for each hook. These lists are converted to NAT tables,
//! rules and zone services.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `nft`, `nft_*` | Parse `nft -j list ruleset` |
//! | `iptables`, `iptables_*` | Parse `iptables-save` output and hand-written files for `iptables-restore` |
//! | `shared_tables` | Merges tables that appear in both nft and iptables output |
//! | `ruleset`, `reachability`, `zones` | Model the ruleset, find its relevant chains, and assign interfaces to zones |
//! | `ranges`, `encoding`, `flows`, `overlaps`, `decisions` | Implement number sets, flow sets and decision lists |
//! | `matching`, `evaluator`, `convert` | Evaluate a condition, a chain and all hooks, respectively |
//! | `time_matches`, `timing` | Parse matches on the time, and write them as schedules |
//! | `dynamic_lists` | Tracks the flows that add themselves to a ban list |
//! | `guards`, `limits` | Convert limits and reverse-path checks, or report them as missing |
//! | `nat`, `rules`, `services`, `mss`, `objects` | Write the policy tables |
//! | `lists`, `list_rules`, `widening` | Number the ipsets, and rewrite decisions to forms that a rule can match |

mod convert;
mod decisions;
mod dynamic_lists;
mod encoding;
mod evaluator;
mod flows;
mod guards;
mod iptables;
mod iptables_guards;
mod iptables_match;
mod iptables_options;
mod iptables_rule;
mod iptables_table;
mod iptables_target;
mod limits;
mod list_rules;
mod lists;
mod matching;
mod mss;
mod nat;
mod nft;
mod nft_effects;
mod nft_fields;
mod nft_guards;
mod nft_json;
mod nft_match;
mod nft_rule;
mod objects;
mod overlaps;
mod ranges;
mod reachability;
mod rules;
mod ruleset;
mod services;
mod shared_tables;
mod time_matches;
mod timing;
mod widening;
mod zones;

use super::draft::DraftPolicy;
use super::report::{ImportReport, TrafficEffect};
use super::{ImportError, ImportOptions, ImportResult, Vendor, tokenizer, truncate_message};
use encoding::IpFamily;
use flows::LimitExceeded;
use ruleset::Ruleset;
use zones::ZoneMap;

pub use shared_tables::find_native_nft_rule;

/// Imports `text`, which is in the format of `vendor`, together with the files in `options.extra_file_texts`.
pub(crate) fn import(
    vendor: Vendor,
    text: &str,
    options: &ImportOptions<'_>,
) -> Result<ImportResult, ImportError> {
    let (mut ruleset, mut report) = (Ruleset::default(), ImportReport::default());
    let mut known_families = Vec::new();
    for (file, text) in [text].iter().chain(options.extra_file_texts).enumerate() {
        let clean_text = if file == 0 { (*text).into() } else { tokenizer::strip_terminal_artefacts(text) };
        let families = match (vendor, file) {
            (Vendor::Nftables, 0) => {
                nft::parse(&clean_text, &mut ruleset, &mut report).map(|()| vec![IpFamily::V4, IpFamily::V6])
            }
            _ => iptables::parse(&clean_text, file, &mut ruleset),
        };
        known_families.extend(families.map_err(|error| error.in_file(file))?);
    }
    shared_tables::merge_iptables_nft_table_copies(&mut ruleset, options.extra_file_texts)?;
    reachability::check_jumps_and_reachability(&ruleset, &mut report)?;
    reachability::report_unimported_features(&ruleset, &mut report);
    let zones = ZoneMap::new(&ruleset, options.interfaces_by_zone, options.addresses_by_interface)?;
    let converted: Result<DraftPolicy, LimitExceeded> =
        convert::convert_ruleset(&ruleset, &zones, &known_families, options, &mut report);
    let draft = converted.map_err(|limit_error| {
        let message = format!(
            "the ruleset is too complex to import: it needs more {}",
            limit_error.resource_description
        );
        let help = match limit_error.resource_description {
            services::ZONE_SERVICE_LIMIT_DESCRIPTION => {
                "the usual cause is a large blocklist in an `input` chain. Import the ruleset without the \
                 blocklist's chain or table. You can keep the blocklist loaded on the node, alongside \
                 Tidegate"
            }
            _ => {
                "simplify the ruleset and import it again. Try merging chains, using fewer `return` rules, \
                 grouping addresses and ports into sets, or giving each interface its own zone with \
                 `--zone`"
            }
        };
        ruleset.error_at(limit_error.location_id, &message).with_help(help)
    })?;
    add_general_remarks(&draft, &zones, options, &mut report);
    let mut imported = build_result(report, &ruleset, &draft);
    let zone_comments = zones.zones.iter().map(|zone| {
        format!("# zone {}: {}\n", zone.name, truncate_message(&zones.describe_interfaces(zone)))
    });
    imported.policy = format!("{}\n{}", zone_comments.collect::<String>(), imported.policy);
    Ok(imported)
}

/// Adds general remarks about zones, interface wildcards, NAT and timeouts to the report.
fn add_general_remarks(
    draft: &DraftPolicy,
    zones: &ZoneMap,
    options: &ImportOptions<'_>,
    report: &mut ImportReport,
) {
    let zone_descriptions =
        zones.zones.iter().map(|zone| format!("{} ({})", zone.name, zones.describe_interfaces(zone)));
    report
        .remarks
        .insert(0, format!("Zones (set with --zone): {}", zone_descriptions.collect::<Vec<_>>().join(", ")));
    for (wildcard, location_id) in
        zones.interface_wildcards_and_rule_locations.iter().filter(|_| !options.interfaces_by_zone.is_empty())
    {
        if zones.matching_interfaces(wildcard).is_empty() {
            report.add_finding(
                *location_id,
                &format!(
                    "no known interface matches the wildcard {wildcard}; add the interfaces with `--zone`"
                ),
                TrafficEffect::NotImported,
                None,
            );
        } else {
            report.remarks.push(format!(
                "In the imported policy, the interface wildcard {wildcard} covers only the interfaces known \
                 at import time, not interfaces added later"
            ));
        }
    }
    if !draft.nat_pool.is_empty() && zones.router_addresses().is_none() {
        let message = "Check whether a [[nat_pool]] contains one of the firewall's own addresses. If so, NAT \
            may disrupt the firewall's own connections. To prevent this, import again and list the \
            firewall's addresses with `--address`";
        report.remarks.push(message.to_owned());
    }
    if nat::nat_uses_interface_keyword(draft) {
        let message = "The imported NAT rules use \"interface\" (the interface's own address), which works \
             only on a standalone node. In a cluster, use a virtual address of a [[group]] instead";
        report.remarks.push(message.to_owned());
    }
    if !draft.destination_nat.is_empty() {
        report.remarks.push(
            "Destination NAT: make sure that no process on the node listens on a forwarded port. Such a \
             process would receive the connections instead of the server"
                .to_owned(),
        );
    }
    let message = "Idle TCP connections expire after 30 minutes, compared with five days by default in \
        conntrack. UDP streams, GRE and ESP also expire sooner. Set `session_ttl` in the rules whose \
        flows stay idle for longer";
    report.remarks.push(message.to_owned());
}

/// Builds the import result. The report identifies rules and chains by their number in `Ruleset::source_locations`
/// instead of by line, so this converts those numbers to real lines and labels.
fn build_result(report: ImportReport, ruleset: &Ruleset, draft: &DraftPolicy) -> ImportResult {
    let lines: Vec<_> =
        ruleset.source_locations().iter().map(|location| truncate_message(&location.text)).collect();
    let mut imported = report.finish(&lines.join("\n"), draft);
    let findings = imported.findings.iter_mut().map(|finding| (&mut finding.line, &mut finding.location));
    let notes = imported
        .notes
        .iter_mut()
        .chain(&mut imported.not_imported)
        .map(|note| (&mut note.line, &mut note.location));
    for (line, label) in findings.chain(notes) {
        let location = ruleset.source_location(*line);
        *label = Some(
            location.map_or("whole ruleset".to_owned(), |location| truncate_message(&location.display_text)),
        );
        *line = location.map_or(0, |location| location.line);
    }
    for finding in &mut imported.findings {
        let mut seen = std::collections::BTreeSet::new();
        finding.affected_rules.retain(|rule| seen.insert(rule.clone()));
    }
    imported
}
