//! Junos importer. Parses the configuration into a tree, applies configuration groups, and converts the tree
//! to a policy.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `grammar`, `tree` | Define the statement syntax and the configuration tree |
//! | `commands`, `braces` | Parse the `set` and curly-brace formats |
//! | `groups` | Expands `apply-groups` |
//! | `settings` | Converts flow, ALG and IPv6 settings |
//! | `statements` | Classifies each statement, and reports those that affect traffic but are not imported |
//! | `interfaces` | Reads the zones and addresses of interfaces |
//! | `host`, `host_filters` | Determine which of the firewall's own services each zone may reach |
//! | `addresses`, `prefixes` | Resolve address books |
//! | `applications`, `terms`, `predefined` | Resolve applications |
//! | `policies` | Writes the firewall rules |
//! | `nat/` | Converts NAT |

mod addresses;
mod applications;
mod braces;
mod commands;
mod grammar;
mod groups;
mod host;
mod host_filters;
mod interfaces;
mod nat;
mod policies;
pub(super) mod predefined;
pub(super) mod prefixes;
mod settings;
mod statements;
mod terms;
mod tree;

use super::ImportRefusal;
use super::draft::Draft;
use super::report::{Effect, ImportReport};
use addresses::Books;
use applications::JunosApplications;
use std::collections::BTreeSet;
use tree::{Id, ROOT, WordTree};

/// Hierarchies that contain complete nested configurations.
const CONTEXTS: [&str; 2] = ["logical-systems", "tenants"];
/// Keywords that are valid only inside `security` or `applications`. Used to detect a missing parent
/// statement.
const INNER: [&str; 13] = [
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
const EXPORT: &str =
    "export the configuration with `show configuration | display set` or `show configuration`";
const OTHER: &str = "the import covers only `security flow` settings, zones, address books, policies, NAT \
     and applications";
const INACTIVE: &str = "the statement is deactivated";

/// Selects the approximation to use for an object that cannot be imported exactly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reading {
    /// Only the traffic that the object certainly matches. Used for permit rules.
    Surely,
    /// All traffic that the object may match. Used for deny rules.
    Possibly,
}

/// A construct that cannot be imported exactly, and the reason.
#[derive(Clone, PartialEq, Eq, Debug)]
struct UnknownPart {
    /// The source line, or 0 if the construct has none.
    line: u32,
    reason: String,
    /// True if the problem is reported only as a note, and does not mark a deny rule as widened.
    is_minor: bool,
}

impl UnknownPart {
    fn new(line: u32, reason: String) -> Self {
        UnknownPart { line, reason, is_minor: false }
    }
}

/// The value of a rule's source, destination or application field.
#[derive(Clone, PartialEq, Eq, Debug)]
enum RuleSide {
    Any,
    Names(Vec<String>),
    /// Matches no traffic.
    Nothing,
}

impl RuleSide {
    fn of(mut names: Vec<String>) -> Self {
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        if names.is_empty() { RuleSide::Nothing } else { RuleSide::Names(names) }
    }
}

/// Imports a Junos configuration. `context` selects a logical system or tenant instead of the main
/// configuration.
pub(super) fn read(
    text: &str,
    context: Option<&str>,
    report: &mut ImportReport,
) -> Result<Draft, ImportRefusal> {
    let (mut tree, read) = parse(text)?;
    let top = choose(&tree, context, report)?;
    let misplaced = tree.children(top).find(|id| INNER.contains(&tree.word(*id)));
    let misplaced = misplaced.or_else(|| {
        tree.below(top, &["security"]).find(|id| INNER[..INNER.len() - 3].contains(&tree.word(*id)))
    });
    if let Some(inner) = misplaced {
        let said = format!(
            "`{}` is at the wrong hierarchy level: its parent statement is missing",
            tree.word(inner)
        );
        return Err(ImportRefusal::new(tree.line(inner), said).help(EXPORT));
    }
    let parts = ["security", "applications", "interfaces", "routing-instances"];
    let inherited = groups::inherit(&mut tree, top, &parts)?;
    if ["security", "applications"].iter().all(|part| tree.find(top, part).is_none()) {
        return Err(
            ImportRefusal::new(0, "the file has no `security` or `applications` hierarchy").help(EXPORT)
        );
    }
    tell_groups(&inherited, report);

    let ipv4_only = settings::is_ipv4_only(&tree, top);
    if ipv4_only {
        let said = "IPv6 is not enabled in the Junos configuration, so the imported rules permit only IPv4";
        report.remarks.push(said.to_owned());
    }
    let mut draft = Draft::default();
    settings::write(&mut tree, top, &mut draft);
    let ftp_off = tree.at(top, &["security", "alg", "ftp", "disable"]).is_some();
    let applications = JunosApplications::new(&tree, top, ftp_off, &mut draft);
    let books = Books::new(&tree, top, ipv4_only);
    let units = interfaces::Units::new(&tree, top);
    let mut judged = statements::audit(&tree, top, &units, report);
    let mut writer = policies::write(&tree, top, (books, applications), &mut draft, report)?;
    nat::write(&mut writer, top, &units)?;
    let policies::RuleWriter { zones, judged: of_rules, .. } = writer;
    judged.extend(of_rules);
    let filters: Vec<host_filters::HostFilter<'_>> = host_filters::find(&tree, top, &units);
    judged.extend(host::write(&tree, top, &zones, &filters, ipv4_only, &mut draft, report));
    judged.extend(settings::tell_missing(&tree, top, report));
    if ftp_off && permits_all_of_tcp(&draft) {
        let line = tree.at(top, &["security", "alg", "ftp", "disable"]).map_or(0, |id| tree.line(id));
        report.finding(line, settings::FTP_OFF, Effect::Missing, None);
    }
    judged.into_iter().for_each(|(id, reason)| tree.judge(id, reason));
    inherited.applied.iter().for_each(|group| tree.judge(*group, ""));
    tell_lines(&tree, &read, report);
    Ok(draft)
}

/// Returns true if a permit rule has the application `any` or `tcp-any`. Such a rule enables the FTP ALG on
/// port 21.
fn permits_all_of_tcp(draft: &Draft) -> bool {
    let is_all = |name: &String| ["any", "tcp-any"].contains(&name.as_str());
    draft.rule.iter().any(|rule| rule.action == "permit" && rule.application.iter().any(is_all))
}

/// Detects whether the text is in `set` or curly-brace format, and parses it.
fn parse(text: &str) -> Result<(WordTree<'_>, commands::ReadCommands), ImportRefusal> {
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '/'])) {
        let command = commands::command(line);
        if command.split_whitespace().next().is_some_and(|verb| commands::CHANGES.contains(&verb)) {
            return commands::read(text);
        }
        if line.starts_with('<') || line.starts_with("{\"") || line.starts_with("\"") {
            return Err(ImportRefusal::new(0, "XML and JSON exports are not supported").help(EXPORT));
        }
        if line.starts_with("config ") && !line.ends_with('{') {
            let said = "the file looks like a FortiOS configuration";
            return Err(ImportRefusal::new(0, said).help("import it with `--from fortios`"));
        }
        if line.ends_with(['{', ';', '}']) {
            return braces::read(text);
        }
    }
    Err(ImportRefusal::new(0, "the file is not a Junos configuration").help(EXPORT))
}

/// Returns the root node of the configuration to import.
fn choose(
    tree: &WordTree<'_>,
    context: Option<&str>,
    report: &mut ImportReport,
) -> Result<Id, ImportRefusal> {
    let all = CONTEXTS.iter().flat_map(|kind| tree.below(ROOT, &[kind]));
    let all = all.map(|id| (tree.word(id), id)).collect::<Vec<_>>();
    let names = all.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    match context {
        None if all.is_empty() => Ok(ROOT),
        None => {
            report.remarks.push(format!(
                "Only the main configuration was imported. Use `--context NAME` to import a logical system \
                 or tenant: {names}"
            ));
            Ok(ROOT)
        }
        Some(wanted) => all.iter().find(|(name, _)| *name == wanted).map(|(_, id)| *id).ok_or_else(|| {
            let help = if names.is_empty() {
                "omit `--context`".to_owned()
            } else {
                format!("available names: {names}")
            };
            ImportRefusal::new(0, format!("the file has no logical system or tenant named {wanted}"))
                .help(help)
        }),
    }
}

fn tell_groups(inherited: &groups::Inherited, report: &mut ImportReport) {
    if let Some(node) = &inherited.node {
        report.remarks.push(format!(
            "Each node of the chassis cluster has its own configuration group; the settings of {node} \
             were used"
        ));
    }
    if let Some((line, _)) = inherited.missing.first() {
        let names = inherited.missing.iter().map(|(_, name)| name.as_str()).collect::<Vec<_>>().join(", ");
        let said = format!(
            "`apply-groups` refers to groups that are not in the file, so any rules and settings in these \
             groups are missing: {names}"
        );
        report.finding(*line, &said, Effect::Missing, None);
    }
}

/// Records each line in the report as imported or not imported.
fn tell_lines(tree: &WordTree<'_>, read: &commands::ReadCommands, report: &mut ImportReport) {
    for (line, end) in &read.lines {
        match tree.judgement(*end) {
            "" => report.lines_taken += 1,
            reason => report.not_taken.push((*line, reason.to_owned())),
        }
    }
    let strays = read.strays.iter().map(|line| (*line, "the line is not a configuration command".to_owned()));
    let idle = read.idle.iter().map(|line| {
        (*line, "the command refers to a statement that is not defined earlier in the file".to_owned())
    });
    report.not_taken.extend(strays.chain(idle));
}
