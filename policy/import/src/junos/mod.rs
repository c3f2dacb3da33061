//! Junos importer. Parses the configuration into a tree, applies configuration groups, and converts the tree
//! to a policy.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `syntax`, `grammar`, `tree` | Define the statement syntax and the configuration tree |
//! | `commands`, `braces` | Parse the `set` and curly-brace formats |
//! | `groups` | Expands `apply-groups` |
//! | `settings` | Converts flow, ALG and IPv6 settings |
//! | `timeouts` | Converts protocol and port timeouts, and `tcp-rst` |
//! | `dispositions`, `statements` | Classify each statement, and report those that affect traffic but are not imported |
//! | `filters` | Recognises firewall filters that accept all traffic |
//! | `discard_filters` | Converts filters that only discard some traffic to deny rules |
//! | `restrictions` | Denies the traffic that unconverted statements may deny |
//! | `screens` | Converts screens and `rpf-check` to limits and reverse-path checks |
//! | `interfaces` | Reads the zones and addresses of interfaces |
//! | `host`, `host_policies`, `system_services`, `dhcp` | Determine which of the firewall's own services each zone may reach |
//! | `addresses`, `host_names` | Resolve address books |
//! | `applications`, `terms`, `predefined` | Resolve applications |
//! | `schedulers` | Converts schedulers |
//! | `policies`, `actions` | Write the firewall rules |
//! | `nat/` | Converts NAT |

mod actions;
mod addresses;
mod applications;
mod braces;
mod commands;
mod dhcp;
mod discard_filters;
mod dispositions;
mod filters;
mod grammar;
mod groups;
mod host;
mod host_names;
mod host_policies;
mod interfaces;
mod nat;
mod policies;
pub(crate) mod predefined;
mod restrictions;
mod schedulers;
mod screens;
mod settings;
mod statements;
mod syntax;
mod system_services;
mod terms;
mod timeouts;
mod tree;

use super::address_lists::shell_word;
use super::draft::DraftPolicy;
use super::report::{ImportReport, TrafficEffect};
use super::{ImportError, ImportOptions};
use addresses::AddressBooks;
use applications::ApplicationResolver;
use restrictions::Restriction;
use std::collections::BTreeSet;
use tidegate_policy::{ADDRESS_SETS_MAX, APPLICATIONS_MAX, ZONES_MAX};
use tree::{ConfigTree, ROOT, StatementId};

/// Hierarchies that contain complete nested configurations.
const NESTED_CONFIG_HIERARCHIES: [&str; 2] = ["logical-systems", "tenants"];
/// Keywords that are valid only inside `security` or `applications`. Used to detect a missing parent
/// statement.
const KEYWORDS_REQUIRING_PARENT: [&str; 13] = [
    "from-zone",
    "to-zone",
    "global",
    "policy",
    "default-policy",
    "security-zone",
    "address",
    "address-set",
    "application",
    "application-set",
    // The last three are direct children of `security`.
    "policies",
    "zones",
    "address-book",
];
const CONFIG_EXPORT_HELP: &str =
    "export the configuration with `show configuration | display set` or `show configuration`";
const OUT_OF_SCOPE_REASON: &str = "the import covers only `security flow` settings, zones, address books, policies, NAT \
     and applications";
const INACTIVE_REASON: &str = "the statement is deactivated";

/// Selects the approximation to use for an object that cannot be imported exactly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum MatchBound {
    /// Only the traffic that the object certainly matches. Used for permit rules.
    Certain,
    /// All traffic that the object may match. Used for deny rules.
    Possible,
}

/// A construct that cannot be imported exactly, and the reason.
#[derive(Clone, PartialEq, Eq, Debug)]
struct UnsupportedConstruct {
    /// The source line, or 0 if the construct has none.
    line: u32,
    reason: String,
    /// True if the problem is reported only as a note, and does not mark a deny rule as widened.
    is_note_only: bool,
}

impl UnsupportedConstruct {
    fn new(line: u32, reason: String) -> Self {
        UnsupportedConstruct { line, reason, is_note_only: false }
    }
}

/// The value of a rule's source, destination or application field.
#[derive(Clone, PartialEq, Eq, Debug)]
enum RuleFieldValue {
    Any,
    Names(Vec<String>),
    /// Matches no traffic.
    Nothing,
}

impl RuleFieldValue {
    fn from_names(mut names: Vec<String>) -> Self {
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        if names.is_empty() { RuleFieldValue::Nothing } else { RuleFieldValue::Names(names) }
    }
}

/// Imports a Junos configuration, or the logical system or tenant that `options` selects.
pub(crate) fn import(
    text: &str,
    options: &ImportOptions<'_>,
    report: &mut ImportReport,
) -> Result<DraftPolicy, ImportError> {
    let (mut tree, parsed_lines) = parse(text)?;
    let root = select_config_root(&tree, options.logical_system_or_vdom, report)?;
    let misplaced = tree.active_children(root).find(|id| KEYWORDS_REQUIRING_PARENT.contains(&tree.word(*id)));
    let misplaced = misplaced.or_else(|| {
        tree.active_children_at(root, &["security"]).find(|id| {
            KEYWORDS_REQUIRING_PARENT[..KEYWORDS_REQUIRING_PARENT.len() - 3].contains(&tree.word(*id))
        })
    });
    if let Some(misplaced_node) = misplaced {
        let message = format!(
            "`{}` is at the wrong hierarchy level: its parent statement is missing",
            tree.word(misplaced_node)
        );
        return Err(ImportError::new(tree.line(misplaced_node), message).with_help(CONFIG_EXPORT_HELP));
    }
    let expansion = groups::expand_groups(&mut tree, root, &commands::IMPORTED_HIERARCHIES)?;
    if root != ROOT {
        // A logical system uses the daemons of the main configuration.
        groups::expand_groups(&mut tree, ROOT, &["system", "snmp"])?;
    }
    if ["security", "applications"].iter().all(|hierarchy| tree.find_child(root, hierarchy).is_none()) {
        return Err(ImportError::new(0, "the file has no `security` or `applications` hierarchy")
            .with_help(CONFIG_EXPORT_HELP));
    }
    let mut restrictions: Vec<Restriction> = report_group_expansion(&expansion, report).into_iter().collect();

    let ipv4_only = settings::is_ipv4_only(&tree, root);
    if ipv4_only {
        let message =
            "IPv6 is not enabled in the Junos configuration, so the imported rules permit only IPv4";
        report.remarks.push(message.to_owned());
    }
    let mut draft = DraftPolicy::default();
    settings::write_settings(&mut tree, root, &mut draft);
    timeouts::write_timeouts(&tree, root, &mut draft);
    let ftp_alg_disabled = tree.find_active_path(root, &["security", "alg", "ftp", "disable"]).is_some();
    let applications = ApplicationResolver::new(&tree, root, ftp_alg_disabled, &mut draft);
    let address_books = AddressBooks::new(&tree, root, ipv4_only, options.use_address_lists);
    let units = interfaces::LogicalInterfaces::new(&tree, root);
    let mut writer = policies::write_policies(
        &tree,
        root,
        address_books,
        applications,
        options.time_zone,
        &mut draft,
        report,
    )?;
    nat::write_nat(&mut writer, root, &units)?;
    timeouts::write_tcp_rst(&mut writer, root);
    screens::write_screens(&mut writer, root);
    let rpf_checks: BTreeSet<StatementId> = screens::write_rpf_checks(&mut writer, root, &units);
    let statements::StatementAudit {
        skipped_statements: mut statuses,
        restrictions: audited,
        discard_filters,
        unknown_statements,
    } = statements::audit_statements(
        &tree,
        root,
        &units,
        &rpf_checks,
        options.harmless_statements,
        writer.report,
    );
    report_unknown_statements(&unknown_statements, options, writer.report)?;
    restrictions.extend(audited);
    restrictions::write_deny_rules(&mut writer, &restrictions, &discard_filters)?;
    let policies::RuleWriter {
        zone_names_by_junos_name,
        pending_import_statuses: rule_statuses,
        schedules,
        ..
    } = writer;
    schedules.finish(&mut draft, report);
    check_object_counts(&draft)?;
    statuses.extend(rule_statuses);
    restrictions.extend(host_policies::find_restrictions(&tree, root));
    restrictions.extend(system_services::find_restrictions(&tree, root, &units, report));
    statuses.extend(host::report_unknown_services(&tree, root, report));
    host::write_zone_services(
        &tree,
        root,
        &zone_names_by_junos_name,
        &units,
        &restrictions,
        ipv4_only,
        &mut draft,
        report,
    );
    statuses.extend(settings::report_unsupported_settings(&tree, root, report));
    if ftp_alg_disabled && permits_any_tcp(&draft) {
        let line =
            tree.find_active_path(root, &["security", "alg", "ftp", "disable"]).map_or(0, |id| tree.line(id));
        report.add_finding(line, settings::FTP_ALG_DISABLED_FINDING, TrafficEffect::NotImported, None);
    }
    statuses.into_iter().for_each(|(id, reason)| tree.set_import_status(id, reason));
    expansion.applied_groups.iter().for_each(|group| tree.set_import_status(*group, ""));
    report_line_import_statuses(&tree, &parsed_lines, report);
    Ok(draft)
}

/// Reports the unknown statements that were declared harmless, and the command that declares the others too.
/// Fails if a declaration names no unknown statement.
fn report_unknown_statements(
    unknown: &BTreeSet<String>,
    options: &ImportOptions<'_>,
    report: &mut ImportReport,
) -> Result<(), ImportError> {
    for path in options.harmless_statements {
        if !unknown.contains(path) {
            let message =
                format!("`--harmless` names `{path}`, which is not an unknown statement in this file");
            return Err(ImportError::new(0, message)
                .with_help("import without `--harmless`, and copy the statement from the summary"));
        }
        report.remarks.push(format!("`{path}` was declared harmless, and is ignored"));
    }
    if unknown.iter().any(|path| !options.harmless_statements.contains(path)) {
        let mut words = vec!["tidegate", "policy", "import", "--from", "junos", options.file_name];
        words.extend(options.logical_system_or_vdom.into_iter().flat_map(|name| ["--context", name]));
        words.extend(options.time_zone.into_iter().flat_map(|name| ["--time-zone", name]));
        words.extend(options.use_address_lists.then_some("--address-lists"));
        words.extend(unknown.iter().flat_map(|path| ["--harmless", path]));
        report.reimport_command = Some(Vec::from_iter(words.into_iter().map(shell_word)).join(" "));
    }
    Ok(())
}

/// Fails if the policy has more objects of one kind than a policy file may contain.
fn check_object_counts(draft: &DraftPolicy) -> Result<(), ImportError> {
    for (count, limit, kind) in [
        (draft.zones.len(), ZONES_MAX, "zones"),
        (draft.address_set.len(), ADDRESS_SETS_MAX, "address sets"),
        (draft.application.len(), APPLICATIONS_MAX, "applications"),
    ] {
        if count > limit {
            let message: String = format!(
                "the configuration needs {count} {kind}, but a Tidegate policy can have only {limit}"
            );
            return Err(ImportError::new(0, message));
        }
    }
    Ok(())
}

/// Returns true if a permit rule has the application `any` or `tcp-any`. Such a rule enables the FTP ALG on
/// port 21.
fn permits_any_tcp(draft: &DraftPolicy) -> bool {
    let matches_any_tcp = |name: &String| ["any", "tcp-any"].contains(&name.as_str());
    draft.rule.iter().any(|rule| rule.action == "permit" && rule.application.iter().any(matches_any_tcp))
}

/// Detects whether the text is in `set` or curly-brace format, and parses it.
fn parse(text: &str) -> Result<(ConfigTree<'_>, commands::ParsedLines), ImportError> {
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '/'])) {
        let command = commands::strip_prompt(line);
        if command.split_whitespace().next().is_some_and(|keyword| commands::EDIT_COMMANDS.contains(&keyword))
        {
            return commands::parse(text);
        }
        if line.starts_with('<') || line.starts_with("{\"") || line.starts_with("\"") {
            return Err(
                ImportError::new(0, "XML and JSON exports are not supported").with_help(CONFIG_EXPORT_HELP)
            );
        }
        if line.starts_with("config ") && !line.ends_with('{') {
            let message = "the file looks like a FortiOS configuration";
            return Err(ImportError::new(0, message).with_help("import it with `--from fortios`"));
        }
        if line.ends_with(['{', ';', '}']) {
            return braces::parse(text);
        }
    }
    Err(ImportError::new(0, "the file is not a Junos configuration").with_help(CONFIG_EXPORT_HELP))
}

/// Returns the root node of the configuration to import.
fn select_config_root(
    tree: &ConfigTree<'_>,
    context: Option<&str>,
    report: &mut ImportReport,
) -> Result<StatementId, ImportError> {
    let contexts = NESTED_CONFIG_HIERARCHIES.iter().flat_map(|kind| tree.active_children_at(ROOT, &[kind]));
    let contexts = contexts.map(|id| (tree.word(id), id)).collect::<Vec<_>>();
    let names = contexts.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    match context {
        None if contexts.is_empty() => Ok(ROOT),
        None => {
            report.remarks.push(format!(
                "Only the main configuration was imported. Use `--context NAME` to import a logical system \
                 or tenant: {names}"
            ));
            Ok(ROOT)
        }
        Some(requested) => {
            contexts.iter().find(|(name, _)| *name == requested).map(|(_, id)| *id).ok_or_else(|| {
                let help = if names.is_empty() {
                    "omit `--context`".to_owned()
                } else {
                    format!("available names: {names}")
                };
                ImportError::new(0, format!("the file has no logical system or tenant named {requested}"))
                    .with_help(help)
            })
        }
    }
}

/// Reports which group replaced `${node}`. Returns a restriction if applied groups are missing from the file,
/// because they may contain policies and filters that deny traffic.
fn report_group_expansion(
    expansion: &groups::GroupExpansion,
    report: &mut ImportReport,
) -> Option<Restriction> {
    if let Some(node) = &expansion.group_substituted_for_node_variable {
        report.remarks.push(format!(
            "Each node of the chassis cluster has its own configuration group; the settings of {node} \
             were used"
        ));
    }
    let (line, _) = expansion.undefined_groups.first()?;
    let names: Vec<&str> = expansion.undefined_groups.iter().map(|(_, name)| name.as_str()).collect();
    let description: String =
        format!("`apply-groups` for groups that are not in the file ({})", names.join(", "));
    Some(Restriction {
        deny_rule_name: Some("missing-groups".to_owned()),
        ..Restriction::on_services(*line, description)
    })
}

/// Records each line in the report as imported or not imported.
fn report_line_import_statuses(
    tree: &ConfigTree<'_>,
    parsed_lines: &commands::ParsedLines,
    report: &mut ImportReport,
) {
    for (line, node) in &parsed_lines.statement_line_numbers_and_nodes {
        match tree.skip_reason(*node) {
            "" => report.lines_imported += 1,
            reason => report.not_imported_lines_with_reasons.push((*line, reason.to_owned())),
        }
    }
    let stray_lines = parsed_lines
        .non_command_lines
        .iter()
        .map(|line| (*line, "the line is not a configuration command".to_owned()));
    let unresolved_lines = parsed_lines.lines_referencing_missing_statements.iter().map(|line| {
        (*line, "the command refers to a statement that is not defined earlier in the file".to_owned())
    });
    report.not_imported_lines_with_reasons.extend(stray_lines.chain(unresolved_lines));
}
