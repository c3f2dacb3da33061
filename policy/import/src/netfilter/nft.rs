//! Parses the tables, chains and sets in the output of `nft -j list ruleset`, and assigns the rules to their
//! chains.

use super::super::ImportError;
use super::super::report::{ImportReport, TrafficEffect};
use super::encoding::IpFamily;
use super::nft_json::{find_unknown_object_key, has_only_flags, single_key_and_value, str_or_empty};
use super::nft_match::NamedObjects;
use super::nft_rule;
use super::ruleset::{
    BaseChainConfig, Chain, Hook, MatchCondition, PacketSide, Rule, Ruleset, SourceLocation, Table, Target,
};
use serde_json::Value;
use std::collections::BTreeMap;

const EXPORT_HELP: &str = "run `nft -j list ruleset` as root and import its output";
const SKIP_TABLE_HELP: &str = "to import without this table, run `nft -j list table FAMILY NAME` for each of \
    the other tables and save all output in one file. If you need this table's rules, add them to the policy \
    by hand";
/// The tables in which a running Tidegate node enforces its zone services. The import ignores them.
const TIDEGATE_TABLES: [&str; 2] = ["tidegate", "tidegate_running"];
/// The hook priority at which conntrack reassembles fragments.
const PRIORITY_DEFRAGMENTATION: i64 = -400;
const EMPTY_OUTPUT_HELP: &str = "nft probably failed to load or list the rules; check its error output. If the \
    rules are in a file such as nftables.conf, import that file itself. If the router uses iptables-legacy, \
    import the output of `iptables-legacy-save -c` with `--from iptables`";

/// The JSON objects of one table, each with its type name.
type TableJsonObjects<'j> = Vec<(&'j str, &'j Value)>;

pub(super) fn parse(
    source: &str,
    ruleset: &mut Ruleset,
    report: &mut ImportReport,
) -> Result<(), ImportError> {
    let documents = extract_json_documents(source)?;
    let mut tables: Vec<((&str, &str), TableJsonObjects<'_>)> = Vec::new();
    let mut indexes = BTreeMap::new();
    for document in &documents {
        let format_error =
            || ImportError::new(0, "the `nft -j` output is not an nftables ruleset").with_help(EXPORT_HELP);
        for item in document["nftables"].as_array().ok_or_else(format_error)? {
            let (kind, object): (&str, &Value) = single_key_and_value(item);
            if kind == "metainfo" {
                continue;
            }
            let table = object[if kind == "table" { "name" } else { "table" }].as_str();
            let key = object["family"].as_str().zip(table).ok_or_else(format_error)?;
            let i = *indexes.entry(key).or_insert(tables.len());
            if i == tables.len() {
                tables.push((key, Vec::new()));
            }
            tables[i].1.push((kind, object));
        }
    }
    tables.retain(|((family, name), _)| *family != "inet" || !TIDEGATE_TABLES.contains(name));
    if tables.is_empty() {
        return Err(ImportError::new(0, "the ruleset is empty").with_help(EMPTY_OUTPUT_HELP));
    }
    let mut uses_conntrack: bool = false;
    let mut active_tables: Vec<(&str, &str, &TableJsonObjects<'_>)> = Vec::new();
    for ((family, name), table_objects) in &tables {
        if is_table_dormant(family, name, table_objects)? {
            report.remarks.push(format!("Table {family} {name} is dormant (disabled) and was skipped"));
            continue;
        }
        reject_unknown_objects(family, name, table_objects)?;
        // Conntrack is enabled separately for each family, so the tables of one family say nothing about the other.
        uses_conntrack |= *family == "inet" && has_conntrack_rule(table_objects);
        active_tables.push((*family, *name, table_objects));
    }
    for (family, name, table_objects) in active_tables {
        let sees_fragments: bool = has_chain_before_defragmentation(family, table_objects)
            || !(uses_conntrack || has_conntrack_rule(table_objects));
        let table: Table = parse_table(family, name, table_objects, sees_fragments, ruleset, report)?;
        ruleset.tables.push(table);
    }
    Ok(())
}

/// Extracts the JSON documents from a text that may also contain prompts and warnings.
pub(super) fn extract_json_documents(source: &str) -> Result<Vec<Value>, ImportError> {
    if source.trim().is_empty() {
        return Err(ImportError::new(0, "the file is empty").with_help(EMPTY_OUTPUT_HELP));
    }
    let (mut documents, mut offset) = (Vec::new(), 0);
    while let Some(line) = source[offset..].split_inclusive('\n').next() {
        if !line.trim_start().starts_with('{') {
            offset += line.len();
            continue;
        }
        let mut stream = serde_json::Deserializer::from_str(&source[offset..]).into_iter::<Value>();
        match stream.next() {
            Some(Ok(document)) => documents.push(document),
            Some(Err(error)) => {
                let line = source[..offset].matches('\n').count() + error.line();
                let import_error = match error.is_eof() {
                    true => ImportError::new(line as u32, "the `nft -j` output is truncated").with_help(format!(
                        "{EXPORT_HELP}. Old versions of nft stop printing at a dormant (disabled) table; if you \
                         have such a table, delete it first"
                    )),
                    false => {
                        ImportError::new(line as u32, format!("invalid JSON at column {}", error.column()))
                            .with_help(format!(
                                "{EXPORT_HELP}. Redirect the output to a file, because copying from a terminal \
                                 breaks the long line"
                            ))
                    }
                };
                return Err(import_error);
            }
            None => break,
        }
        offset += stream.byte_offset();
    }
    if documents.is_empty() {
        let help = match source.lines().any(|line| line.trim() == "COMMIT") {
            true => "this looks like iptables-save output: import it with `--from iptables`".to_owned(),
            false => format!("{EXPORT_HELP}, or import a ruleset file such as nftables.conf"),
        };
        return Err(ImportError::new(0, "the file is not nftables JSON").with_help(help));
    }
    Ok(documents)
}

fn is_table_dormant(
    family: &str,
    name: &str,
    table_objects: &TableJsonObjects<'_>,
) -> Result<bool, ImportError> {
    let Some((_, table)) = table_objects.iter().find(|(kind, _)| *kind == "table") else {
        let message = format!("the `nft -j` output refers to table {family} {name} but does not define it");
        return Err(ImportError::new(0, message).with_help(EXPORT_HELP));
    };
    let flags: Vec<_> = match &table["flags"] {
        Value::Null => Vec::new(),
        Value::Array(flags) => flags.iter().map(str_or_empty).collect(),
        flag => vec![str_or_empty(flag)],
    };
    // nft 1.0.6 prints freed memory instead of the flag's name if a table has only one flag.
    if !flags.iter().all(|flag| matches!(*flag, "dormant" | "owner" | "persist")) {
        let message = format!(
            "cannot tell whether table {family} {name} is active or dormant (disabled): its flags in the \
             JSON are unreadable"
        );
        return Err(ImportError::new(0, message).with_help(SKIP_TABLE_HELP));
    }
    Ok(flags.contains(&"dormant"))
}

/// Fails if the table has a kind of object, or a property of a table, chain or rule, whose effect is unknown.
fn reject_unknown_objects(
    family: &str,
    name: &str,
    table_objects: &TableJsonObjects<'_>,
) -> Result<(), ImportError> {
    for (kind, object) in table_objects {
        let unknown: Option<&str> = match *kind {
            "table" => find_unknown_object_key(object, &["flags"]),
            "chain" if !has_only_flags(&object["type"], &["filter", "nat", "route"]) => Some("type"),
            "chain" if !has_only_flags(&object["flags"], &["offload"]) => Some("flags"),
            "chain" => find_unknown_object_key(object, &["type", "hook", "prio", "policy", "dev", "flags"]),
            "rule" => find_unknown_object_key(object, &["chain", "expr"]),
            // These objects act only through the statements that refer to them.
            "set" | "map" | "flowtable" | "counter" | "quota" | "limit" | "ct count" | "ct helper"
            | "ct timeout" | "ct expectation" | "secmark" | "synproxy" | "tunnel" => None,
            _ => {
                let message: String =
                    format!("table {family} {name} has an object of the unknown kind `{kind}`");
                return Err(ImportError::new(0, message).with_help(SKIP_TABLE_HELP));
            }
        };
        if let Some(key) = unknown {
            let message: String =
                format!("in table {family} {name}, the import does not understand the `{key}` of a {kind}");
            return Err(ImportError::new(0, message).with_help(SKIP_TABLE_HELP));
        }
    }
    Ok(())
}

/// Returns true if a rule of the table enables conntrack, which reassembles fragments. The options of iptables
/// extensions are hidden, but their names are sufficient.
fn has_conntrack_rule(table_objects: &TableJsonObjects<'_>) -> bool {
    objects_of_kind(table_objects, "rule").filter_map(|rule| rule["expr"].as_array()).flatten().any(
        |statement| match single_key_and_value(statement) {
            ("match", body) => body["left"].get("ct").is_some(),
            ("vmap", body) => body["key"].get("ct").is_some(),
            ("xt", body) => matches!(str_or_empty(&body["name"]), "conntrack" | "state"),
            (name, _) => matches!(name, "dnat" | "snat" | "masquerade" | "redirect"),
        },
    )
}

fn has_chain_before_defragmentation(family: &str, table_objects: &TableJsonObjects<'_>) -> bool {
    family == "netdev"
        || objects_of_kind(table_objects, "chain").any(|chain| {
            chain["hook"] == "ingress"
                || chain["prio"].as_i64().is_some_and(|priority| priority <= PRIORITY_DEFRAGMENTATION)
        })
}

fn parse_table(
    family: &str,
    name: &str,
    table_objects: &TableJsonObjects<'_>,
    sees_fragments: bool,
    ruleset: &mut Ruleset,
    report: &mut ImportReport,
) -> Result<Table, ImportError> {
    let ip = [("ip", IpFamily::V4), ("ip6", IpFamily::V6)].into_iter().find(|(name, _)| *name == family);
    let mut table = Table { name: name.to_owned(), family: ip.map(|(_, ip)| ip), ..Table::default() };
    add_chains(&mut table, family, table_objects, ruleset)?;
    add_rules(&mut table, family, table_objects, sees_fragments, ruleset)?;
    attach_base_chains_to_hooks(&mut table, family, table_objects, ruleset, report)?;
    Ok(table)
}

fn objects_of_kind<'j>(table_objects: &TableJsonObjects<'j>, kind: &str) -> impl Iterator<Item = &'j Value> {
    table_objects.iter().filter(move |(object_kind, _)| *object_kind == kind).map(|(_, object)| *object)
}

/// Adds the table's chains, without their rules or hooks.
fn add_chains(
    table: &mut Table,
    family: &str,
    table_objects: &TableJsonObjects<'_>,
    ruleset: &mut Ruleset,
) -> Result<(), ImportError> {
    let name: &str = &table.name;
    for chain in objects_of_kind(table_objects, "chain") {
        let chain_name = str_or_empty(&chain["name"]);
        let display_text = format!("{family} {name} {chain_name}");
        let location = SourceLocation {
            text: format!("chain {display_text}"),
            display_text,
            name: format!("{chain_name}-policy"),
            ..SourceLocation::default()
        };
        let location_id = ruleset.add_location(location);
        if table.chains.insert(chain_name.to_owned(), Chain { location_id, ..Chain::default() }).is_some() {
            return Err(ruleset
                .error_at(location_id, "the chain is listed twice in the `nft -j` output")
                .with_help(EXPORT_HELP));
        }
    }
    Ok(())
}

/// Appends the table's rules to their chains, and records the names of the address sets that they use.
fn add_rules(
    table: &mut Table,
    family: &str,
    table_objects: &TableJsonObjects<'_>,
    sees_fragments: bool,
    ruleset: &mut Ruleset,
) -> Result<(), ImportError> {
    let name: &str = &table.name;
    let mut objects = NamedObjects::new(table_objects, sees_fragments);
    for rule in objects_of_kind(table_objects, "rule") {
        let (chain, handle) = (str_or_empty(&rule["chain"]), &rule["handle"]);
        let statements = rule["expr"].as_array();
        let location_id = ruleset.add_location(SourceLocation {
            display_text: format!("{family} {name} {chain}, handle {handle}"),
            name: format!("{chain}-{handle}"),
            text: rule["expr"].to_string(),
            comment: rule["comment"].as_str().map(str::to_owned),
            packet_count: statements.and_then(|statements| nft_rule::packet_count(statements, &objects)),
            ..SourceLocation::default()
        });
        let rule_error = |message: &str| ruleset.error_at(location_id, message).with_help(EXPORT_HELP);
        let statements = statements.ok_or_else(|| rule_error("the rule has no `expr`"))?;
        let mut rules: Vec<Rule> = nft_rule::parse_rule(statements, location_id, &mut objects)
            .map_err(|message| rule_error(&message))?;
        if rules.is_empty() {
            // A rule with an empty map yields no rules. Add a no-op rule, because rules are paired with the
            // lines of `iptables-save` by their position in the chain.
            rules.push(Rule { location_id, ..Rule::default() });
        }
        table
            .chains
            .get_mut(chain)
            .ok_or_else(|| rule_error("the rule's chain is missing from the `nft -j` output"))?
            .rules
            .extend(rules);
    }
    ruleset.set_names_by_addresses.extend(objects.address_sets);
    Ok(())
}

/// Sets the hook, priority and policy of each base chain. Call this after [`add_rules`], because a chain outside
/// the IP hooks is ignored if neither its policy nor any rule of the table can block or change traffic.
fn attach_base_chains_to_hooks(
    table: &mut Table,
    family: &str,
    table_objects: &TableJsonObjects<'_>,
    ruleset: &Ruleset,
    report: &mut ImportReport,
) -> Result<(), ImportError> {
    let is_harmless = |target: &Target| {
        matches!(
            target,
            Target::Continue | Target::Accept | Target::Return | Target::Jump(_) | Target::Goto(_)
        )
    };
    let has_drops =
        table.chains.values().flat_map(|chain| &chain.rules).any(|rule| !is_harmless(&rule.target));
    let has_unimported_features: bool =
        table.chains.values().flat_map(|chain| &chain.rules).any(|rule| !rule.unimported_features.is_empty());
    for chain_json in objects_of_kind(table_objects, "chain").filter(|chain| !chain["hook"].is_null()) {
        let Some(chain) = table.chains.get_mut(str_or_empty(&chain_json["name"])) else { continue };
        let (hook, is_policy_drop) = (str_or_empty(&chain_json["hook"]), chain_json["policy"] == "drop");
        let priority =
            chain_json["prio"].as_i64().filter(|_| is_policy_drop || chain_json["policy"] == "accept");
        let priority = priority.ok_or_else(|| {
            ruleset
                .error_at(chain.location_id, "the base chain has no priority or policy")
                .with_help(EXPORT_HELP)
        })?;
        let make_base = |hook, priority, device_condition| {
            Some(BaseChainConfig {
                hook,
                priority,
                is_nat: chain_json["type"] == "nat",
                is_policy_drop,
                device_condition,
            })
        };
        let devices =
            chain_json["dev"].as_array().map_or(std::slice::from_ref(&chain_json["dev"]), Vec::as_slice);
        let match_devices = |side| {
            Some(MatchCondition::any(
                devices.iter().map(|name| MatchCondition::Interface(side, str_or_empty(name).to_owned())),
            ))
        };
        let has_devices = devices.iter().all(Value::is_string);
        chain.base_chain_config = match (family, hook, Hook::from_name(hook)) {
            ("ip" | "ip6" | "inet", _, Some(hook)) => make_base(hook, priority, None),
            _ if !is_policy_drop && !has_drops => {
                if has_unimported_features {
                    let reason: &str = "this chain is skipped because it drops nothing, but its table has rules \
                        with other effects, such as setting marks or filling sets";
                    report.add_finding(chain.location_id, reason, TrafficEffect::NotImported, None);
                }
                None
            }
            ("inet" | "netdev", "ingress", _) if has_devices => {
                make_base(Hook::Prerouting, i64::MIN, match_devices(PacketSide::Source))
            }
            ("netdev", "egress", _) if has_devices => {
                make_base(Hook::Postrouting, i64::MAX, match_devices(PacketSide::Destination))
            }
            ("arp", ..) | ("bridge", "forward", _) => {
                let reason = "this chain is skipped: a Tidegate policy cannot filter ARP or traffic between \
                    bridge ports";
                report.add_finding(chain.location_id, reason, TrafficEffect::NotImported, None);
                None
            }
            _ => {
                let message = "the chain can drop packets, but the `nft -j` output does not show which interfaces it applies to";
                return Err(ruleset.error_at(chain.location_id, message).with_help(SKIP_TABLE_HELP));
            }
        };
    }
    Ok(())
}
