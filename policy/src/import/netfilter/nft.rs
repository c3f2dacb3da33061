//! Parses the tables, chains and sets in the output of `nft -j list ruleset`, and assigns the rules to their
//! chains.

use super::super::ImportRefusal;
use super::super::report::{Effect, ImportReport};
use super::nft_match::{NamedObjects, text};
use super::nft_rule;
use super::numbers::IpFamily;
use super::ruleset::{Base, Chain, End, Hook, Place, Rule, Ruleset, Table, Target, Test};
use serde_json::Value;
use std::collections::BTreeMap;

const EXPORT: &str = "run `nft -j list ruleset` as root and import its output";
const OTHER_TABLES: &str = "to import without this table, run `nft -j list table FAMILY NAME` for each of \
    the other tables and save all output in one file. If you need this table's rules, add them to the policy \
    by hand";
/// The tables in which a running Tidegate node enforces its zone services. The import ignores them.
const OWN_TABLES: [&str; 2] = ["tidegate", "tidegate_running"];

/// The JSON objects of one table, each with its type name.
type Listed<'j> = Vec<(&'j str, &'j Value)>;

pub(super) fn read(
    source: &str,
    ruleset: &mut Ruleset,
    report: &mut ImportReport,
) -> Result<(), ImportRefusal> {
    let documents = documents(source)?;
    let mut tables: Vec<((&str, &str), Listed<'_>)> = Vec::new();
    let mut indexes = BTreeMap::new();
    for document in &documents {
        let wrong = || ImportRefusal::new(0, "the `nft -j` output is not an nftables ruleset").help(EXPORT);
        for item in document["nftables"].as_array().ok_or_else(wrong)? {
            let (kind, object) = item.as_object().and_then(|item| item.iter().next()).ok_or_else(wrong)?;
            if kind == "metainfo" {
                continue;
            }
            let table = object[if kind == "table" { "name" } else { "table" }].as_str();
            let key = object["family"].as_str().zip(table).ok_or_else(wrong)?;
            let i = *indexes.entry(key).or_insert(tables.len());
            if i == tables.len() {
                tables.push((key, Vec::new()));
            }
            tables[i].1.push((kind, object));
        }
    }
    tables.retain(|((family, name), _)| *family != "inet" || !OWN_TABLES.contains(name));
    if tables.is_empty() {
        let help = "if the router uses iptables-legacy, import the output of `iptables-legacy-save -c` \
            with `--from iptables`";
        return Err(ImportRefusal::new(0, "the ruleset is empty").help(help));
    }
    for (key, listed) in &tables {
        if is_dormant(*key, listed)? {
            report.remarks.push(format!("Table {} {} is dormant (disabled) and was skipped", key.0, key.1));
            continue;
        }
        let table = table(*key, listed, ruleset, report)?;
        ruleset.tables.push(table);
    }
    Ok(())
}

/// Extracts the JSON documents from a text that may also contain prompts and warnings.
pub(super) fn documents(source: &str) -> Result<Vec<Value>, ImportRefusal> {
    let (mut documents, mut at) = (Vec::new(), 0);
    while let Some(line) = source[at..].split_inclusive('\n').next() {
        if !line.trim_start().starts_with('{') {
            at += line.len();
            continue;
        }
        let mut stream = serde_json::Deserializer::from_str(&source[at..]).into_iter::<Value>();
        match stream.next() {
            Some(Ok(document)) => documents.push(document),
            Some(Err(error)) => {
                let line = source[..at].matches('\n').count() + error.line();
                let refusal = match error.is_eof() {
                    true => ImportRefusal::new(line as u32, "the `nft -j` output is truncated").help(format!(
                        "{EXPORT}. Old versions of nft stop printing at a dormant (disabled) table; if you \
                         have such a table, delete it first"
                    )),
                    false => {
                        ImportRefusal::new(line as u32, format!("invalid JSON at column {}", error.column()))
                            .help(format!(
                                "{EXPORT}. Redirect the output to a file, because copying from a terminal \
                                 breaks the long line"
                            ))
                    }
                };
                return Err(refusal);
            }
            None => break,
        }
        at += stream.byte_offset();
    }
    if documents.is_empty() {
        let help = match source.lines().any(|line| line.trim() == "COMMIT") {
            true => "this looks like iptables-save output: import it with `--from iptables`".to_owned(),
            false => format!(
                "{EXPORT}. To convert a ruleset file that is not loaded, run: unshare -n sh -c 'nft -f \
                 FILE; nft -j list ruleset'"
            ),
        };
        return Err(ImportRefusal::new(0, "the file is not nftables JSON").help(help));
    }
    Ok(documents)
}

fn is_dormant((family, name): (&str, &str), listed: &Listed<'_>) -> Result<bool, ImportRefusal> {
    let Some((_, table)) = listed.iter().find(|(kind, _)| *kind == "table") else {
        let said = format!("the `nft -j` output refers to table {family} {name} but does not define it");
        return Err(ImportRefusal::new(0, said).help(EXPORT));
    };
    let flags: Vec<_> = match &table["flags"] {
        Value::Null => Vec::new(),
        Value::Array(flags) => flags.iter().map(text).collect(),
        flag => vec![text(flag)],
    };
    // nft 1.0.6 prints freed memory instead of the flag's name if a table has only one flag.
    if !flags.iter().all(|flag| matches!(*flag, "dormant" | "owner" | "persist")) {
        let said = format!(
            "cannot tell whether table {family} {name} is active or dormant (disabled): its flags in the \
             JSON are unreadable"
        );
        return Err(ImportRefusal::new(0, said).help(OTHER_TABLES));
    }
    Ok(flags.contains(&"dormant"))
}

fn table(
    (family, name): (&str, &str),
    listed: &Listed<'_>,
    ruleset: &mut Ruleset,
    report: &mut ImportReport,
) -> Result<Table, ImportRefusal> {
    let of_kind = |wanted: &'static str| {
        listed.iter().filter(move |(kind, _)| *kind == wanted).map(|(_, object)| *object)
    };
    let ip = [("ip", IpFamily::V4), ("ip6", IpFamily::V6)].into_iter().find(|(name, _)| *name == family);
    let mut table = Table { name: name.to_owned(), family: ip.map(|(_, ip)| ip), ..Table::default() };
    for chain in of_kind("chain") {
        let chain_name = text(&chain["name"]);
        let label = format!("{family} {name} {chain_name}");
        let place = Place {
            text: format!("chain {label}"),
            label,
            name: format!("{chain_name}-policy"),
            ..Place::default()
        };
        let place = ruleset.add_place(place);
        if table.chains.insert(chain_name.to_owned(), Chain { place, ..Chain::default() }).is_some() {
            return Err(ruleset
                .refusal(place, "the chain is listed twice in the `nft -j` output")
                .help(EXPORT));
        }
    }
    let mut objects = NamedObjects::new(listed);
    for rule in of_kind("rule") {
        let (chain, handle) = (text(&rule["chain"]), &rule["handle"]);
        let statements = rule["expr"].as_array();
        let place = ruleset.add_place(Place {
            label: format!("{family} {name} {chain}, handle {handle}"),
            name: format!("{chain}-{handle}"),
            text: rule["expr"].to_string(),
            comment: rule["comment"].as_str().map(str::to_owned),
            packets: statements.and_then(|statements| nft_rule::packets(statements, &objects)),
            ..Place::default()
        });
        let refuse = |said: &str| ruleset.refusal(place, said).help(EXPORT);
        let statements = statements.ok_or_else(|| refuse("the rule has no `expr`"))?;
        let mut rules: Vec<Rule> =
            nft_rule::read(statements, place, &mut objects).map_err(|said| refuse(&said))?;
        if rules.is_empty() {
            // A rule with an empty map yields no rules. Add a no-op rule, because rules are paired with the
            // lines of `iptables-save` by their position in the chain.
            rules.push(Rule { place, ..Rule::default() });
        }
        table
            .chains
            .get_mut(chain)
            .ok_or_else(|| refuse("the rule's chain is missing from the `nft -j` output"))?
            .rules
            .extend(rules);
    }
    ruleset.set_names.extend(objects.address_sets);
    let is_harmless = |target: &Target| {
        matches!(
            target,
            Target::Continue | Target::Accept | Target::Return | Target::Jump(_) | Target::Goto(_)
        )
    };
    let has_drops =
        table.chains.values().flat_map(|chain| &chain.rules).any(|rule| !is_harmless(&rule.target));
    for listed in of_kind("chain").filter(|chain| !chain["hook"].is_null()) {
        let Some(chain) = table.chains.get_mut(text(&listed["name"])) else { continue };
        let (hook, drops) = (text(&listed["hook"]), listed["policy"] == "drop");
        let priority = listed["prio"].as_i64().filter(|_| drops || listed["policy"] == "accept");
        let priority = priority.ok_or_else(|| {
            ruleset.refusal(chain.place, "the base chain has no priority or policy").help(EXPORT)
        })?;
        let base = |hook, priority, only| {
            Some(Base { hook, priority, is_nat: listed["type"] == "nat", drops, only })
        };
        let devices = listed["dev"].as_array().map_or(std::slice::from_ref(&listed["dev"]), Vec::as_slice);
        let on_devices =
            |end| Some(Test::any(devices.iter().map(|name| Test::Interface(end, text(name).to_owned()))));
        let has_devices = devices.iter().all(Value::is_string);
        chain.base = match (family, hook, Hook::named(hook)) {
            ("ip" | "ip6" | "inet", _, Some(hook)) => base(hook, priority, None),
            _ if !drops && !has_drops => None,
            ("inet" | "netdev", "ingress", _) if has_devices => {
                base(Hook::Prerouting, i64::MIN, on_devices(End::Source))
            }
            ("netdev", "egress", _) if has_devices => {
                base(Hook::Postrouting, i64::MAX, on_devices(End::Destination))
            }
            ("arp", ..) | ("bridge", "forward", _) => {
                let why = "this chain is skipped: a Tidegate policy cannot filter ARP or traffic between \
                    bridge ports";
                report.finding(chain.place, why, Effect::Missing, None);
                None
            }
            _ => {
                let said = "the chain can drop packets, but the `nft -j` output does not show which interfaces it applies to";
                return Err(ruleset.refusal(chain.place, said).help(OTHER_TABLES));
            }
        };
    }
    Ok(table)
}
