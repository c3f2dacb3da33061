//! FortiOS importer. Parses the commands into configuration tables, and converts the tables of one VDOM to a
//! policy.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `commands`, `tables` | Parse the commands and build the configuration tables |
//! | `keys` | Classifies settings by their effect on traffic |
//! | `session_ttl` | Converts per-port timeouts |
//! | `zones` | Converts zones and interfaces |
//! | `access`, `trusted_hosts` | Determine which of the firewall's own services each zone may reach |
//! | `addresses`, `services`, `terms`, `vips`, `pools` | Resolve the objects that policies refer to |
//! | `policy`, `read_policies` | Resolve each policy |
//! | `forwards`, `rules`, `source_nat` | Write destination NAT, firewall rules and source NAT |
//! | `output` | Collects the policy file and the report |
//! | `missing` | Reports other configuration that affects traffic but is not imported |

mod access;
mod addresses;
mod commands;
mod forwards;
mod keys;
mod missing;
mod output;
mod policy;
mod pools;
mod read_policies;
mod rules;
mod services;
mod session_ttl;
mod source_nat;
mod tables;
mod terms;
mod trusted_hosts;
mod vips;
mod zones;

use super::draft::Draft;
use super::report::ImportReport;
use super::{ImportRefusal, Options};
use output::Output;
use session_ttl::TtlBlocks;
use std::collections::BTreeSet;
use tables::{Tables, Vdom};

const ONLY_TTL: &str =
    "only the session timeouts were imported from this file, because it has no firewall policies";
const OTHER: &str = "the import does not use this line. It converts only the firewall policies, their \
    objects and the session timeouts of one VDOM";
/// Maximum nesting depth of address and service groups.
const DEPTH_MAX: usize = 32;

/// Selects the approximation to use for an object that cannot be imported exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reading {
    /// Only the traffic that the object certainly matches. Used for permit rules.
    Surely,
    /// All traffic that the object may match. Used for deny rules.
    Possibly,
}

/// A construct that cannot be imported exactly, with its source line and the reason.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Doubt {
    line: u32,
    reason: String,
}

impl Doubt {
    fn new(line: u32, reason: impl Into<String>) -> Self {
        Doubt { line, reason: reason.into() }
    }
}

/// Imports a FortiOS configuration. `options.context` selects the VDOM.
pub(super) fn read(text: &str, options: &Options, report: &mut ImportReport) -> Result<Draft, ImportRefusal> {
    let (mut ttl, mut tables) = (TtlBlocks::default(), Tables::default());
    let outline = commands::walk(text, |command| {
        if !ttl.take(command) {
            tables.take(command);
        } else {
            tables.check_nesting(command);
        }
    });
    if !outline.has_config {
        let help = match text.contains("security") {
            true => "for a Junos configuration, use `--from junos`",
            false => "create an unencrypted backup, or export the configuration with `show`",
        };
        return Err(ImportRefusal::new(0, "the file is not a FortiOS configuration").help(help));
    }
    // A syntax error is fatal only if the file has policy, VIP or zone tables, because the error could then
    // hide a deny policy.
    if let Some(fault) = tables.fault.take().or(outline.cut_off).filter(|_| tables.names_rules) {
        return Err(fault);
    }
    let name = choose(options.context, &outline.vdoms, &tables, &ttl)?;
    let vdom = tables.vdom(&name);
    let has_rules = vdom.has_rules();
    if !has_rules {
        let said = "The file has no `config firewall policy`, so only the timeouts in `config system \
            session-ttl` were imported";
        report.remarks.push(said.to_owned());
    }
    if !name.is_empty() && outline.vdoms.len() > 1 {
        let what = if has_rules { "policies" } else { "timeouts" };
        let names = outline.vdoms.join(", ");
        report.remarks.push(format!(
            "The {what} of VDOM {name} were imported. To import another VDOM, use `--context NAME`. The \
             file has these VDOMs: {names}"
        ));
    }
    let session_ttl = Some(ttl.write(&name, !has_rules, report));
    let mut draft = Draft::default();
    if has_rules {
        draft = write(vdom, commands::release(text), options, report)?;
    } else {
        missing::tell_without_rules(vdom, report);
    }
    tell_lines(&tables, has_rules.then_some(vdom), report);
    Ok(Draft { session_ttl, ..draft })
}

/// Converts everything in the VDOM except `config system session-ttl`.
fn write(
    vdom: Vdom<'_>,
    release: Option<[u32; 3]>,
    options: &Options,
    report: &mut ImportReport,
) -> Result<Draft, ImportRefusal> {
    let mut out = Output::new(report);
    let zones = zones::Zones::read(vdom)?;
    let mut services = services::Services::new(vdom);
    let vips = vips::Vips::read(vdom, &zones, &mut services);
    let reader = read_policies::PolicyReader::new(vdom, (&zones, &vips), &mut services, release, options);
    let policies = reader.read(&mut out)?;
    access::write(vdom, release, &zones, &mut services, &mut out);
    services.tell(&mut out);
    let forwards = forwards::write(&policies, &vips, &zones, &mut out);
    let permits = rules::write(&policies, (&vips, &forwards), &zones, &mut out)?;
    source_nat::write(&permits, (&vips, &forwards), &zones, &mut out);
    zones.write_group(&mut out);
    missing::tell(vdom, out.report);
    Ok(out.draft)
}

/// Returns the name of the VDOM to import, or an empty string if the file has no VDOMs.
fn choose(
    context: Option<&str>,
    vdoms: &[String],
    tables: &Tables,
    ttl: &TtlBlocks,
) -> Result<String, ImportRefusal> {
    let all = || vdoms.iter().map(String::as_str);
    if let Some(wanted) = context {
        if all().any(|vdom| vdom == wanted) {
            return Ok(wanted.to_owned());
        }
        let help = match vdoms.is_empty() {
            true => "omit `--context`".to_owned(),
            false => format!("available VDOMs: {}", vdoms.join(", ")),
        };
        return Err(ImportRefusal::new(0, format!("the file has no VDOM named {wanted}")).help(help));
    }
    let with_rules = ["", "root"].into_iter().chain(all()).find(|vdom| tables.vdom(vdom).has_rules());
    let chosen = with_rules.unwrap_or_else(|| match ttl.vdoms()[..] {
        ["", ..] => "",
        [only] => only,
        _ => all().find(|vdom| *vdom == "root").or(all().next()).unwrap_or(""),
    });
    Ok(chosen.to_owned())
}

/// Records each line outside `config system session-ttl` in the report as imported or not imported.
fn tell_lines(tables: &Tables, read: Option<Vdom<'_>>, report: &mut ImportReport) {
    let mut judged = BTreeSet::new();
    report.not_taken.retain(|(line, _)| judged.insert(*line));
    let taken: BTreeSet<u32> = read.iter().flat_map(|vdom| vdom.lines_read()).collect();
    let reason = if read.is_some() { OTHER } else { ONLY_TTL };
    for line in tables.lines.iter().filter(|line| !judged.contains(line)) {
        match taken.contains(line) {
            true => report.lines_taken += 1,
            false => report.not_taken.push((*line, reason.to_owned())),
        }
    }
}
