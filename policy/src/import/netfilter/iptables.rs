//! Parses the tables, chains and rule lines in the output of `iptables-save` and `ip6tables-save`.

use super::super::ImportRefusal;
use super::iptables_rule;
use super::numbers::IpFamily;
use super::ruleset::{Base, Chain, DSTNAT, Hook, Place, Ruleset, SRCNAT, Table};

const EXPORT: &str = "run `iptables-save -c` as root and import its output";

/// Adds the tables of a file to `ruleset`, and returns the address families that the file covers.
pub(super) fn read(text: &str, file: usize, ruleset: &mut Ruleset) -> Result<Vec<IpFamily>, ImportRefusal> {
    let mut family = family_of(text, file, ruleset);
    let mut families = Vec::new();
    let mut is_nft_view: bool = false;
    let mut open: Option<(Table, u32)> = None;
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        let refuse = |said: &str| ImportRefusal::new(number, said).help(EXPORT);
        if let Some(comment) = line.strip_prefix('#') {
            // A table that iptables cannot display is not an error if the nftables JSON contains that table.
            if (comment.contains("is incompatible") || comment.contains("contains incompatible"))
                && !ruleset
                    .tables
                    .iter()
                    .any(|table| !table.is_saved && comment.contains(&format!("`{}'", table.name)))
            {
                let said = "this table was modified with nft, and iptables-save cannot show it";
                let help: &str = "save the output of `nft -j list ruleset` to a file. Then import both \
                    files with `--from nftables`, and list the nft file first";
                return Err(ImportRefusal::new(number, said).help(help));
            }
            if comment.contains("iptables-legacy tables present")
                || comment.contains("ip6tables-legacy tables present")
            {
                let help = "save those rules to a second file with `iptables-legacy-save`. Then delete the \
                    warning, and import both files together";
                return Err(ImportRefusal::new(
                    number,
                    "this file is incomplete: the warning on this line says that the firewall also has \
                     iptables-legacy rules",
                )
                .help(help));
            }
            if let Some(named) = family_in_header(line) {
                (family, is_nft_view) = (named, line.contains("(nf_tables)"));
            }
            continue;
        }
        let Some((table, _)) = &mut open else {
            if let Some(name) = line.strip_prefix('*') {
                let table = Table {
                    name: name.into(),
                    family: Some(family),
                    is_saved: true,
                    is_nft_view,
                    ..Table::default()
                };
                if priority(name, Hook::Input).is_none() {
                    return Err(refuse(&format!("unknown iptables table `{name}`")));
                }
                open = Some((table, number));
            } else if line.starts_with(['-', ':']) || line.starts_with('[') && line.contains("] -A ") {
                return Err(refuse(
                    "this line is outside a table (expected a header such as `*filter` before it)",
                ));
            }
            // Ignore prompts and other terminal output outside a table.
            continue;
        };
        let program = if family == IpFamily::V4 { "iptables" } else { "ip6tables" };
        let place = |name: String| Place {
            file,
            line: number,
            label: if file == 0 { format!("line {number}") } else { format!("line {number} of {program}") },
            name: if family == IpFamily::V4 { name } else { format!("{name}-v6") },
            text: line.to_owned(),
            ..Place::default()
        };
        if line == "COMMIT" {
            ruleset.tables.extend(open.take().map(|(table, _)| table));
            families.push(family);
        } else if let Some(declared) = line.strip_prefix(':') {
            let mut words = declared.split_whitespace();
            let (name, policy) = (words.next().unwrap_or_default(), words.next());
            let base = match (Hook::named(name).filter(|_| name == name.to_ascii_uppercase()), policy) {
                (None, Some("-")) => None,
                (Some(hook), Some("ACCEPT" | "DROP")) => Some(Base {
                    hook,
                    priority: priority(&table.name, hook).unwrap_or_default(),
                    is_nat: table.name == "nat",
                    drops: policy == Some("DROP"),
                    only: None,
                }),
                _ => {
                    return Err(refuse(
                        "invalid chain policy: expected ACCEPT or DROP for a built-in chain, or `-` for a \
                         user-defined chain",
                    ));
                }
            };
            let chain =
                Chain { place: ruleset.add_place(place(format!("{name}-policy"))), base, rules: Vec::new() };
            if table.chains.insert(name.to_owned(), chain).is_some() {
                return Err(refuse(&format!("chain {name} is declared twice")));
            }
        } else if !line.is_empty() {
            let counted = line.strip_prefix('[').and_then(|rest| rest.split_once(']'));
            let packets = counted.and_then(|(counters, _)| counters.split(':').next()?.parse().ok());
            let words = words(counted.map_or(line, |(_, rule)| rule))
                .ok_or_else(|| refuse("missing closing quote"))?;
            let (name, words) = match words.as_slice() {
                [append, name, words @ ..] if append == "-A" || append == "--append" => (name, words),
                _ => return Err(refuse("expected a rule (`-A`), a chain declaration (`:`) or COMMIT")),
            };
            let (mut rule, comment) =
                iptables_rule::read(words, family, table).map_err(|said| refuse(&said))?;
            rule.place = ruleset.add_place(Place { comment, packets, ..place(format!("{name}-{number}")) });
            let chain = table.chains.get_mut(name);
            chain.ok_or_else(|| refuse(&format!("chain {name} is not declared")))?.rules.push(rule);
        }
    }
    if let Some((table, line)) = open {
        let said = format!("the file ends inside table `{}`, before its COMMIT", table.name);
        return Err(ImportRefusal::new(line, said).help(EXPORT));
    }
    // `iptables-save` prints nothing if the family has no rules, so an additional file may be empty.
    let is_blank = text.lines().all(|line| line.trim().is_empty() || line.starts_with('#'));
    if families.is_empty() && !(is_blank && file > 0) {
        let help = if text.contains("\"nftables\"") { "import it with `--from nftables`" } else { EXPORT };
        return Err(ImportRefusal::new(0, "the file is not iptables-save output").help(help));
    }
    families.push(family);
    Ok(families)
}

fn family_in_header(line: &str) -> Option<IpFamily> {
    let program = line.strip_prefix("# Generated by ")?;
    [("ip6tables", IpFamily::V6), ("iptables", IpFamily::V4)]
        .into_iter()
        .find(|(name, _)| program.starts_with(name))
        .map(|(_, family)| family)
}

/// Determines the file's address family from its header, or else from the addresses in its rules. Without
/// either, a file that follows an IPv4 file is assumed to be IPv6.
fn family_of(text: &str, file: usize, ruleset: &Ruleset) -> IpFamily {
    let by_address = || {
        let rules = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let words: Vec<_> = rules.flat_map(str::split_whitespace).collect();
        let address = words.windows(2).find(|pair| matches!(pair[0], "-s" | "-d"))?[1];
        Some(if address.contains(':') { IpFamily::V6 } else { IpFamily::V4 })
    };
    let has_v4 = ruleset.tables.iter().any(|table| table.is_saved && table.family == Some(IpFamily::V4));
    let by_order = if file > 0 && has_v4 { IpFamily::V6 } else { IpFamily::V4 };
    text.lines().find_map(family_in_header).or_else(by_address).unwrap_or(by_order)
}

/// Returns the nftables priority of an iptables table at a hook, or `None` if the table is unknown.
fn priority(table: &str, hook: Hook) -> Option<i64> {
    Some(match (table, hook) {
        ("raw", _) => -300,
        ("mangle", _) => -150,
        ("nat", Hook::Prerouting | Hook::Output) => DSTNAT,
        ("nat", _) => SRCNAT,
        ("filter", _) => 0,
        ("security", _) => 50,
        _ => return None,
    })
}

/// Splits a line as `iptables-restore` does: a quote may open within a word, and the closing quote ends the word.
/// Returns `None` if a quote is not closed.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut characters) = (Vec::new(), line.chars().peekable());
    loop {
        while characters.next_if(|c| c.is_whitespace()).is_some() {}
        let mut word: String =
            std::iter::from_fn(|| characters.next_if(|c| !c.is_whitespace() && *c != '"')).collect();
        if characters.next_if_eq(&'"').is_some() {
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => word.push(characters.next()?),
                    c => word.push(c),
                }
            }
        } else if word.is_empty() {
            return Some(words);
        }
        words.push(word);
    }
}
