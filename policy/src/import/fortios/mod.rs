//! FortiOS: commands become tables, and the tables of one VDOM a policy.
//!
//! | file | holds |
//! |---|---|
//! | `commands`, `tables` | the lines of a text, and the tables that they make |
//! | `keys` | what each `set` means for traffic |
//! | `session_ttl` | timeouts by port |
//! | `zones` | zones and interfaces |
//! | `access`, `trusted_hosts` | which services of the firewall itself each zone may reach |
//! | `addresses`, `services`, `terms`, `vips`, `pools` | what policies name |
//! | `policy`, `read_policies` | each policy with its names looked up |
//! | `forwards`, `rules`, `source_nat` | the tables that are written of them |
//! | `output` | the file and the report that all write to |
//! | `missing` | what decides about traffic and is not here |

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
/// Groups within groups, at most.
const DEPTH_MAX: usize = 32;

/// Which reading of something that is not wholly known a rule takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reading {
    /// What it surely means: for a permit.
    Surely,
    /// Everything that it may mean: for a deny.
    Possibly,
}

/// Why something is not wholly known.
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

/// Reads a configuration, or the VDOM that `options` names.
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
    // A fault matters where it may hide a deny.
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

/// Everything but the timeouts by port.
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

/// The VDOM to import; empty where the file has none.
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

/// Says of every line outside `session-ttl` what became of it.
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
