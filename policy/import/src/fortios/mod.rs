//! FortiOS importer. Parses the commands into configuration tables, and converts the tables of one VDOM to a
//! policy.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `commands`, `tables` | Parse the commands and build the configuration tables |
//! | `keys`, `system_keys` | Classify settings by their effect on traffic |
//! | `session_ttl`, `timers` | Convert per-port timeouts and global timers |
//! | `zones` | Converts zones and interfaces |
//! | `admin_access`, `trusted_hosts` | Determine which of the firewall's own services each zone may reach |
//! | `host_services` | Reports the firewall's other services, such as DHCP, as blocked |
//! | `addresses`, `services`, `terms`, `vips`, `pools` | Resolve the objects that policies refer to |
//! | `factory_services` | Defines the services that a file may use without defining them |
//! | `host_lists` | Groups FQDN addresses, threat feeds and Internet services into address lists |
//! | `policy`, `read_policies`, `policy_addresses`, `policy_problems` | Resolve each policy |
//! | `schedules` | Converts schedules and expiry dates |
//! | `filters` | Closes zones for other configuration that may drop traffic |
//! | `dos_policies`, `limits`, `reverse_path` | Convert DoS policies, per-IP shapers and source checks |
//! | `destination_nat`, `rules`, `source_nat` | Write destination NAT, firewall rules and source NAT |
//! | `output` | Collects the policy file and the report |
//! | `not_imported` | Reports other configuration that affects traffic but is not imported |

mod addresses;
mod admin_access;
mod commands;
mod destination_nat;
mod dos_policies;
mod factory_services;
mod filters;
mod host_lists;
mod host_services;
mod keys;
mod limits;
mod not_imported;
mod output;
mod policy;
mod policy_addresses;
mod policy_problems;
mod pools;
mod read_policies;
mod reverse_path;
mod rules;
mod schedules;
mod services;
mod session_ttl;
mod source_nat;
mod system_keys;
mod tables;
mod terms;
mod timers;
mod trusted_hosts;
mod vips;
mod zones;

use super::draft::{DraftPolicy, DraftRule};
use super::report::ImportReport;
use super::{ImportError, ImportOptions};
use filters::UnsupportedFilter;
use limits::LimitWriter;
use output::ImportOutput;
use session_ttl::SessionTtlBlocks;
use std::collections::BTreeSet;
use tables::{ConfigTables, Vdom};

const ONLY_TIMEOUTS_IMPORTED_REASON: &str =
    "only the session timeouts were imported from this file, because it has no firewall policies";
const UNUSED_LINE_REASON: &str = "the import does not use this line. It converts only the firewall policies, their \
    objects and the session timeouts of one VDOM";
/// Maximum nesting depth of address and service groups.
const MAX_GROUP_NESTING_DEPTH: usize = 32;

/// Selects the approximation to use for an object that cannot be imported exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MatchBound {
    /// Only the traffic that the object certainly matches. Used for permit rules.
    Certain,
    /// All traffic that the object may match. Used for deny rules.
    Possible,
}

/// A construct that cannot be imported exactly, with its source line and the reason.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct UnsupportedConstruct {
    line: u32,
    reason: String,
}

impl UnsupportedConstruct {
    fn new(line: u32, reason: impl Into<String>) -> Self {
        UnsupportedConstruct { line, reason: reason.into() }
    }
}

/// Imports a FortiOS configuration. `options.context` selects the VDOM.
pub(crate) fn import(
    text: &str,
    options: &ImportOptions,
    report: &mut ImportReport,
) -> Result<DraftPolicy, ImportError> {
    let (mut ttl_blocks, mut tables) = (SessionTtlBlocks::default(), ConfigTables::default());
    let file_info = commands::for_each_command(text, |command| {
        if !ttl_blocks.try_apply_command(command) {
            tables.apply_command(command);
        } else {
            tables.check_table_nesting(command);
        }
    });
    if !file_info.has_config_block {
        let help = match text.contains("security") {
            true => "for a Junos configuration, use `--from junos`",
            false => "create an unencrypted backup, or export the configuration with `show`",
        };
        return Err(ImportError::new(0, "the file is not a FortiOS configuration").with_help(help));
    }
    // A syntax error is fatal only if the file has policy, VIP or zone tables, because the error could then
    // hide a deny policy.
    if let Some(error) =
        tables.first_error.take().or(file_info.truncation_error).filter(|_| tables.has_rule_table)
    {
        return Err(error);
    }
    let vdom_name = select_vdom(options.logical_system_or_vdom, &file_info.vdoms, &tables, &ttl_blocks)?;
    let vdom = tables.vdom(&vdom_name);
    let has_rules = vdom.has_rules();
    if !has_rules {
        let message = "The file has no `config firewall policy`, so only the timeouts were imported";
        report.remarks.push(message.to_owned());
    }
    if !vdom_name.is_empty() && file_info.vdoms.len() > 1 {
        let imported_kind = if has_rules { "policies" } else { "timeouts" };
        let names = file_info.vdoms.join(", ");
        report.remarks.push(format!(
            "The {imported_kind} of VDOM {vdom_name} were imported. To import another VDOM, use `--context NAME`. The \
             file has these VDOMs: {names}"
        ));
    }
    let session_ttl = Some(ttl_blocks.into_draft(&vdom_name, !has_rules, report));
    let mut draft = DraftPolicy::default();
    if has_rules {
        draft = convert_vdom(vdom, commands::parse_fortios_release(text), options, report)?;
    } else {
        not_imported::report_service_timeouts(vdom, report);
    }
    draft.session_ttl = session_ttl;
    let mut global_lines: Vec<u32> = timers::write_global_timers(vdom, &mut draft, report);
    if draft.rule.iter().any(|rule| rule.timing.is_timed()) {
        global_lines.extend(schedules::stated_time_zone(vdom).map(|(_, line)| line));
    }
    report_line_import_statuses(&tables, has_rules.then_some(vdom), global_lines, report);
    Ok(draft)
}

/// Converts everything in the VDOM except `config system session-ttl` and the global timers.
fn convert_vdom(
    vdom: Vdom<'_>,
    release: Option<[u32; 3]>,
    options: &ImportOptions,
    report: &mut ImportReport,
) -> Result<DraftPolicy, ImportError> {
    let mut out = ImportOutput::new(report);
    let zones = zones::ZoneTable::read(vdom)?;
    let mut services = services::ServiceResolver::new(vdom);
    let vips = vips::VipTable::read(vdom, &zones, &mut services);
    let reader = read_policies::PolicyReader::new(vdom, &zones, &vips, &mut services, release, options);
    let policies = reader.read_all(&mut out)?;
    let unsupported_filters: Vec<UnsupportedFilter> =
        filters::read_filters(vdom, &zones, options.permit_without_inspection, &mut out);
    admin_access::write_zones(vdom, release, &zones, &unsupported_filters, &mut services, &mut out);
    host_services::report_blocked_services(vdom, &zones, &mut out);
    reverse_path::write_reverse_path_checks(vdom, &zones, &mut out);
    let mut limits: LimitWriter<'_> =
        LimitWriter::new(vdom, dos_policies::read_zone_limits(vdom, &zones, &policies, &mut out), &mut out);
    services.report_ignored_settings_and_defaults(&mut out);
    let vip_outcomes = destination_nat::write_dnat_rules(&policies, &vips, &zones, &mut out);
    let filter_rules: Vec<DraftRule> = filters::deny_rules(&unsupported_filters, &policies, &zones, &mut out);
    let permits =
        rules::write_rules(filter_rules, &policies, &vips, &vip_outcomes, &zones, &mut limits, &mut out)?;
    source_nat::write_snat_rules(&permits, &vips, &vip_outcomes, &zones, &mut out);
    zones.write_redundancy_group(&mut out);
    not_imported::report_unsupported_tables_and_settings(vdom, &mut out);
    out.schedules.finish(&mut out.draft, out.report);
    Ok(out.draft)
}

/// Returns the name of the VDOM to import, or an empty string if the file has no VDOMs.
fn select_vdom(
    context: Option<&str>,
    vdoms: &[String],
    tables: &ConfigTables,
    ttl_blocks: &SessionTtlBlocks,
) -> Result<String, ImportError> {
    let vdom_names = || vdoms.iter().map(String::as_str);
    if let Some(requested) = context {
        if vdom_names().any(|vdom| vdom == requested) {
            return Ok(requested.to_owned());
        }
        let help = match vdoms.is_empty() {
            true => "omit `--context`".to_owned(),
            false => format!("available VDOMs: {}", vdoms.join(", ")),
        };
        return Err(ImportError::new(0, format!("the file has no VDOM named {requested}")).with_help(help));
    }
    let with_rules = ["", "root"].into_iter().chain(vdom_names()).find(|vdom| tables.vdom(vdom).has_rules());
    let chosen = with_rules.unwrap_or_else(|| match ttl_blocks.vdoms()[..] {
        ["", ..] => "",
        [only] => only,
        _ => vdom_names().find(|vdom| *vdom == "root").or(vdom_names().next()).unwrap_or(""),
    });
    Ok(chosen.to_owned())
}

/// Records each line outside `config system session-ttl` in the report as imported or not imported.
fn report_line_import_statuses(
    tables: &ConfigTables,
    imported_vdom: Option<Vdom<'_>>,
    global_lines: Vec<u32>,
    report: &mut ImportReport,
) {
    let mut reported_lines = BTreeSet::new();
    report.not_imported_lines_with_reasons.retain(|(line, _)| reported_lines.insert(*line));
    let imported_lines: BTreeSet<u32> =
        imported_vdom.iter().flat_map(|vdom| vdom.imported_lines()).chain(global_lines).collect();
    let reason = if imported_vdom.is_some() { UNUSED_LINE_REASON } else { ONLY_TIMEOUTS_IMPORTED_REASON };
    for line in tables.command_line_numbers.iter().filter(|line| !reported_lines.contains(line)) {
        match imported_lines.contains(line) {
            true => report.lines_imported += 1,
            false => report.not_imported_lines_with_reasons.push((*line, reason.to_owned())),
        }
    }
}
