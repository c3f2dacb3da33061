//! Imports nftables and iptables rulesets (`docs/operating/import.md`).
//!
//! Both parsers produce a [`ruleset::Ruleset`]. Its chains are evaluated symbolically, on sets of flows
//! instead of packets, which yields a decision list for each hook. These lists are converted to NAT tables,
//! rules and zone services.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `nft`, `nft_rule`, `nft_match` | Parse `nft -j list ruleset` |
//! | `iptables`, `iptables_rule` | Parse `iptables-save` |
//! | `shared_tables` | Merges tables that appear in both nft and iptables output |
//! | `ruleset`, `survey`, `zones` | Model the ruleset, find its relevant chains, and assign interfaces to zones |
//! | `ranges`, `numbers`, `flows`, `overlaps`, `decisions` | Implement number sets, flow sets and decision lists |
//! | `matching`, `walk`, `convert` | Evaluate a test, a chain and all hooks, respectively |
//! | `nat`, `rules`, `objects` | Write the policy tables |

mod convert;
mod decisions;
mod flows;
mod iptables;
mod iptables_rule;
mod matching;
mod nat;
mod nft;
mod nft_match;
mod nft_rule;
mod numbers;
mod objects;
mod overlaps;
mod ranges;
mod rules;
mod ruleset;
mod shared_tables;
mod survey;
mod walk;
mod zones;

use super::draft::Draft;
use super::report::{Effect, ImportReport};
use super::{ImportRefusal, Imported, Options, Vendor, clip, words};
use numbers::IpFamily;
use ruleset::Ruleset;
use zones::Zones;

pub use shared_tables::find_native_nft_rule;

/// Imports `text`, which is in the format of `vendor`, together with the files in `options.further`.
pub(super) fn import(vendor: Vendor, text: &str, options: &Options<'_>) -> Result<Imported, ImportRefusal> {
    let (mut ruleset, mut report) = (Ruleset::default(), ImportReport::default());
    let mut known = Vec::new();
    for (file, text) in [text].iter().chain(options.further).enumerate() {
        let shown = if file == 0 { (*text).into() } else { words::as_shown(text) };
        let families = match (vendor, file) {
            (Vendor::Nftables, 0) => {
                nft::read(&shown, &mut ruleset, &mut report).map(|()| vec![IpFamily::V4, IpFamily::V6])
            }
            _ => iptables::read(&shown, file, &mut ruleset),
        };
        known.extend(families.map_err(|refusal| refusal.in_file(file))?);
    }
    shared_tables::merge(&mut ruleset)?;
    survey::survey(&ruleset, &mut report)?;
    let zones = Zones::new(&ruleset, options.zones, options.addresses)?;
    let draft = convert::convert(&ruleset, &zones, &known, &mut report).map_err(|too_large| {
        let said = format!("the ruleset is too complex to import: it needs more {}", too_large.of);
        let help = match too_large.of {
            rules::SERVICES => {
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
        ruleset.refusal(too_large.at, &said).help(help)
    })?;
    advise(&draft, &zones, options, &mut report);
    let mut imported = finish(report, &ruleset, &draft);
    let interfaces =
        zones.zones.iter().map(|zone| format!("# zone {}: {}\n", zone.name, clip(&zones.describe(zone))));
    imported.policy = format!("{}\n{}", interfaces.collect::<String>(), imported.policy);
    Ok(imported)
}

/// Adds general remarks about zones, interface wildcards and NAT to the report.
fn advise(draft: &Draft, zones: &Zones, options: &Options<'_>, report: &mut ImportReport) {
    let each = zones.zones.iter().map(|zone| format!("{} ({})", zone.name, zones.describe(zone)));
    report.remarks.insert(0, format!("Zones (set with --zone): {}", each.collect::<Vec<_>>().join(", ")));
    for (wildcard, place) in zones.wildcards.iter().filter(|_| !options.zones.is_empty()) {
        if zones.matching(wildcard).is_empty() {
            report.finding(
                *place,
                &format!(
                    "no known interface matches the wildcard {wildcard}; add the interfaces with `--zone`"
                ),
                Effect::Missing,
                None,
            );
        } else {
            report.remarks.push(format!(
                "In the imported policy, the interface wildcard {wildcard} covers only the interfaces known \
                 at import time, not interfaces added later"
            ));
        }
    }
    if !draft.nat_pool.is_empty() && zones.own().is_none() {
        let said = "Check whether a [[nat_pool]] contains one of the firewall's own addresses. If so, NAT \
            may disrupt the firewall's own connections. To prevent this, import again and list the \
            firewall's addresses with `--address`";
        report.remarks.push(said.to_owned());
    }
    if nat::says_interface(draft) {
        let said = "The imported NAT rules use \"interface\" (the interface's own address), which works \
             only on a standalone node. In a cluster, use a virtual address of a [[group]] instead";
        report.remarks.push(said.to_owned());
    }
    if !draft.destination_nat.is_empty() {
        report.remarks.push(
            "Destination NAT: make sure that no process on the node listens on a forwarded port. Such a \
             process would receive the connections instead of the server"
                .to_owned(),
        );
    }
}

/// Builds the import result. The report identifies rules and chains by their number in `Ruleset::places`
/// instead of by line, so this converts those numbers to real lines and labels.
fn finish(report: ImportReport, ruleset: &Ruleset, draft: &Draft) -> Imported {
    let lines: Vec<_> = ruleset.places().iter().map(|place| clip(&place.text)).collect();
    let mut imported = report.finish(&lines.join("\n"), draft);
    let findings = imported.findings.iter_mut().map(|finding| (&mut finding.line, &mut finding.place));
    let notes = imported
        .notes
        .iter_mut()
        .chain(&mut imported.not_taken)
        .map(|note| (&mut note.line, &mut note.place));
    for (line, label) in findings.chain(notes) {
        let place = ruleset.place(*line);
        *label = Some(place.map_or("whole ruleset".to_owned(), |place| clip(&place.label)));
        *line = place.map_or(0, |place| place.line);
    }
    for finding in &mut imported.findings {
        let mut seen = std::collections::BTreeSet::new();
        finding.rules.retain(|rule| seen.insert(rule.clone()));
    }
    imported
}
