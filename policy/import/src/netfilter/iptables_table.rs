//! Builds one iptables table from its chain declarations and commands, as `iptables-restore` does.

use super::encoding::IpFamily;
use super::iptables_guards::{FileFacts, RuleContext};
use super::iptables_options::{require_no_octal_numbers, split_args};
use super::iptables_rule::{ParsedRule, parse_rule};
use super::ruleset::{
    BaseChainConfig, Chain, Hook, PRIORITY_DSTNAT, PRIORITY_SRCNAT, Rule, Ruleset, SourceLocation, Table,
};
use std::collections::BTreeSet;

/// Bounds the time for commands that move or search a table's rules. Moving one rule is one step.
const MAX_EDIT_STEPS: usize = 100_000_000;
/// The cost of comparing two rules, in the same steps.
const STEPS_PER_COMPARISON: usize = 200;
const INVALID_POLICY_ERROR: &str =
    "invalid chain policy: expected ACCEPT or DROP for a built-in chain, or `-` for a user-defined chain";

/// A line between a table's header and its `COMMIT`.
pub(super) struct TableLine<'l> {
    /// Index of the input file.
    pub(super) file_index: usize,
    pub(super) line_number: u32,
    pub(super) text: &'l str,
    pub(super) family: IpFamily,
}

impl TableLine<'_> {
    /// Returns the line's source location. `name` is the base name for the policy rules generated from it.
    fn location(&self, name: String) -> SourceLocation {
        let TableLine { file_index, line_number, text, family } = *self;
        let program: &str = if family == IpFamily::V4 { "iptables" } else { "ip6tables" };
        SourceLocation {
            file_index,
            line: line_number,
            display_text: if file_index == 0 {
                format!("line {line_number}")
            } else {
                format!("line {line_number} of {program}")
            },
            name: if family == IpFamily::V4 { name } else { format!("{name}-v6") },
            text: text.to_owned(),
            ..SourceLocation::default()
        }
    }
}

/// A table whose lines are being read. All methods fail with a message about the current line.
pub(super) struct TableBuilder<'f> {
    pub(super) table: Table,
    facts: &'f FileFacts,
    declared_chains: BTreeSet<String>,
    /// The chains with a line that iptables expands to several rules, which shifts the rule numbers.
    chains_with_expanded_rules: BTreeSet<String>,
    edit_steps: usize,
}

impl<'f> TableBuilder<'f> {
    /// Returns `None` if iptables has no table of this name.
    pub(super) fn new(table: Table, facts: &'f FileFacts) -> Option<TableBuilder<'f>> {
        built_in_hook_and_priority(&table.name, "OUTPUT")?;
        Some(TableBuilder {
            table,
            facts,
            declared_chains: BTreeSet::new(),
            chains_with_expanded_rules: BTreeSet::new(),
            edit_steps: 0,
        })
    }

    /// Applies a chain declaration such as `:INPUT DROP [0:0]`, or a command such as `[3:180] -A INPUT -j DROP`.
    pub(super) fn apply_line(&mut self, line: &TableLine<'_>, ruleset: &mut Ruleset) -> Result<(), String> {
        if let Some(declaration) = line.text.strip_prefix(':') {
            let mut words: std::str::SplitWhitespace<'_> = declaration.split_whitespace();
            let name: &str = words.next().unwrap_or_default();
            return self.declare_chain(name, words.next().unwrap_or_default(), line, ruleset);
        }
        let words: Vec<String> = split_args(split_counters(line.text).1).ok_or("missing closing quote")?;
        let (command, operands): (&str, &[String]) =
            words.split_first().map_or(("", &[][..]), |(command, operands)| (command.as_str(), operands));
        match (command, operands) {
            ("-A" | "--append", [name, args @ ..]) => {
                let rule: Rule = self.create_rule(name, args, line, ruleset)?;
                self.chain(name, line, ruleset)?.rules.push(rule);
            }
            ("-I" | "--insert", [name, args @ ..]) => {
                let (number, args): (Option<usize>, &[String]) = split_rule_number(args);
                let index: usize = self.rule_index(name, number.unwrap_or(1), true, line, ruleset)?;
                let rule: Rule = self.create_rule(name, args, line, ruleset)?;
                self.chain(name, line, ruleset)?.rules.insert(index, rule);
            }
            ("-R" | "--replace", [name, args @ ..]) => {
                let (Some(number), args) = split_rule_number(args) else {
                    return Err(format!("{command} requires a rule number"));
                };
                let index: usize = self.rule_index(name, number, false, line, ruleset)?;
                let rule: Rule = self.create_rule(name, args, line, ruleset)?;
                self.chain(name, line, ruleset)?.rules[index] = rule;
            }
            ("-D" | "--delete", [name, args @ ..]) => {
                let index: usize = match split_rule_number(args) {
                    (Some(number), []) => self.rule_index(name, number, false, line, ruleset)?,
                    _ => self.find_rule(name, args, line, ruleset)?,
                };
                self.chain(name, line, ruleset)?.rules.remove(index);
            }
            ("-N" | "--new-chain" | "--new", [name]) if !self.is_built_in(name) => {
                self.declare_chain(name, "-", line, ruleset)?;
            }
            ("-N" | "--new-chain" | "--new", [name]) => return Err(format!("chain {name} is built in")),
            ("-P" | "--policy", [name, policy]) => self.set_policy(name, policy, line, ruleset)?,
            ("-F" | "--flush", [name]) => {
                self.chain(name, line, ruleset)?.rules.clear();
                self.chains_with_expanded_rules.remove(name);
            }
            ("-F" | "--flush", []) => {
                self.spend(self.table.chains.len())?;
                self.table.chains.values_mut().for_each(|chain| chain.rules.clear());
                self.chains_with_expanded_rules.clear();
            }
            ("-X" | "--delete-chain", [name]) => self.delete_chain(name)?,
            ("-X" | "--delete-chain", []) => {
                let names: Vec<String> =
                    self.table.chains.keys().filter(|name| !self.is_built_in(name)).cloned().collect();
                names.iter().try_for_each(|name| self.delete_chain(name))?;
            }
            // Counters cannot affect a verdict.
            ("-Z" | "--zero", [] | [_] | [_, _]) => {}
            _ => {
                return Err(
                    "expected a rule (`-A`, `-I`, `-R` or `-D`), a chain declaration (`:`), a chain command \
                    (`-N`, `-P`, `-F`, `-X` or `-Z`) or COMMIT"
                        .to_owned(),
                );
            }
        }
        Ok(())
    }

    fn is_built_in(&self, name: &str) -> bool {
        built_in_hook_and_priority(&self.table.name, name).is_some()
    }

    fn spend(&mut self, steps: usize) -> Result<(), String> {
        self.edit_steps = self.edit_steps.saturating_add(steps);
        if self.edit_steps > MAX_EDIT_STEPS {
            return Err("the table has too many commands that insert, replace or delete rules".to_owned());
        }
        Ok(())
    }

    /// Returns a chain. A built-in chain needs no declaration: it is created with the policy ACCEPT.
    fn chain(
        &mut self,
        name: &str,
        line: &TableLine<'_>,
        ruleset: &mut Ruleset,
    ) -> Result<&mut Chain, String> {
        if !self.table.chains.contains_key(name) && self.is_built_in(name) {
            self.create_chain(name, line, ruleset);
        }
        self.table.chains.get_mut(name).ok_or_else(|| format!("chain {name} is not declared"))
    }

    fn create_chain(&mut self, name: &str, line: &TableLine<'_>, ruleset: &mut Ruleset) {
        let base_chain_config: Option<BaseChainConfig> = built_in_hook_and_priority(&self.table.name, name)
            .map(|(hook, priority)| BaseChainConfig {
                hook,
                priority,
                is_nat: self.table.name == "nat",
                is_policy_drop: false,
                device_condition: None,
            });
        let location_id: u32 = ruleset.add_location(line.location(format!("{name}-policy")));
        self.table
            .chains
            .insert(name.to_owned(), Chain { location_id, base_chain_config, rules: Vec::new() });
    }

    fn declare_chain(
        &mut self,
        name: &str,
        policy: &str,
        line: &TableLine<'_>,
        ruleset: &mut Ruleset,
    ) -> Result<(), String> {
        if !self.declared_chains.insert(name.to_owned()) {
            return Err(format!("chain {name} is declared twice"));
        }
        if !self.table.chains.contains_key(name) {
            self.create_chain(name, line, ruleset);
        }
        if policy == "-" { Ok(()) } else { self.set_policy(name, policy, line, ruleset) }
    }

    fn set_policy(
        &mut self,
        name: &str,
        policy: &str,
        line: &TableLine<'_>,
        ruleset: &mut Ruleset,
    ) -> Result<(), String> {
        match (&mut self.chain(name, line, ruleset)?.base_chain_config, policy) {
            (Some(base), "ACCEPT" | "DROP") => {
                base.is_policy_drop = policy == "DROP";
                Ok(())
            }
            _ => Err(INVALID_POLICY_ERROR.to_owned()),
        }
    }

    /// Deletes a user-defined chain. A remaining jump to the chain is detected later.
    fn delete_chain(&mut self, name: &str) -> Result<(), String> {
        match self.table.chains.remove(name) {
            Some(chain) if chain.base_chain_config.is_none() && chain.rules.is_empty() => {
                self.declared_chains.remove(name);
                Ok(())
            }
            _ => Err(format!("cannot delete chain {name}: it is not an empty user-defined chain")),
        }
    }

    fn parse_rule(&self, args: &[String], line: &TableLine<'_>) -> Result<ParsedRule, String> {
        let context: RuleContext<'_> = RuleContext { facts: self.facts, family: line.family };
        parse_rule(args, &self.table, &context)
    }

    /// Parses a rule for the chain `name`, and records its source location and the ipset that it fills.
    fn create_rule(
        &mut self,
        name: &str,
        args: &[String],
        line: &TableLine<'_>,
        ruleset: &mut Ruleset,
    ) -> Result<Rule, String> {
        let parsed: ParsedRule = self.parse_rule(args, line)?;
        if parsed.has_several_addresses {
            self.chains_with_expanded_rules.insert(name.to_owned());
        }
        ruleset.ipsets_filled_by_rules.extend(parsed.filled_ipset);
        let location_id: u32 = ruleset.add_location(SourceLocation {
            comment: parsed.comment,
            packet_count: split_counters(line.text).0,
            ..line.location(format!("{name}-{}", line.line_number))
        });
        Ok(Rule { location_id, ..parsed.rule })
    }

    /// Converts a 1-based rule number to an index. For an insertion, the index may be the end of the chain.
    fn rule_index(
        &mut self,
        name: &str,
        number: usize,
        is_insertion: bool,
        line: &TableLine<'_>,
        ruleset: &mut Ruleset,
    ) -> Result<usize, String> {
        let rule_count: usize = self.chain(name, line, ruleset)?.rules.len();
        self.spend(rule_count)?;
        if self.chains_with_expanded_rules.contains(name) && !(is_insertion && number == 1) {
            return Err(format!(
                "cannot use a rule number in chain {name}, because an earlier line lists several addresses and \
                 so creates several rules"
            ));
        }
        number
            .checked_sub(1)
            .filter(|index| *index < rule_count + usize::from(is_insertion))
            .ok_or_else(|| format!("chain {name} has no rule {number}"))
    }

    /// Returns the index of the rule that `-D` with these words deletes. iptables deletes the first equivalent
    /// rule. The parsed form omits some details, so that rule must also have the same words.
    fn find_rule(
        &mut self,
        name: &str,
        args: &[String],
        line: &TableLine<'_>,
        ruleset: &mut Ruleset,
    ) -> Result<usize, String> {
        let wanted: Rule = self.parse_rule(args, line)?.rule;
        let rule_count: usize = self.chain(name, line, ruleset)?.rules.len();
        self.spend(rule_count.saturating_mul(STEPS_PER_COMPARISON))?;
        let describe_conditions = |rule: &Rule| -> BTreeSet<String> {
            rule.conditions.iter().map(|condition| format!("{condition:?}")).collect()
        };
        let wanted_conditions: BTreeSet<String> = describe_conditions(&wanted);
        let rules: &[Rule] = &self.chain(name, line, ruleset)?.rules;
        let has_same_words = |index: &usize| {
            ruleset
                .source_location(rules[*index].location_id)
                .and_then(|location| split_args(split_counters(&location.text).1))
                .is_some_and(|words| split_rule_number(words.get(2..).unwrap_or_default()).1 == args)
        };
        rules
            .iter()
            .position(|rule| rule.target == wanted.target && describe_conditions(rule) == wanted_conditions)
            .filter(has_same_words)
            .ok_or_else(|| {
                format!(
                    "cannot tell which rule of chain {name} this line deletes; delete the rule by its number"
                )
            })
    }
}

/// Splits counters such as `[3:180]` off a line. Returns the packet count, if there is one, and the command.
fn split_counters(text: &str) -> (Option<u64>, &str) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((counters, command)) => {
            (counters.split(':').next().and_then(|count| count.parse().ok()), command)
        }
        None => (None, text),
    }
}

/// Splits the optional rule number off the words that follow a chain name.
fn split_rule_number(args: &[String]) -> (Option<usize>, &[String]) {
    let numbered: Option<(usize, &[String])> = args
        .split_first()
        .and_then(|(first, rest)| Some((require_no_octal_numbers(first)?.parse().ok()?, rest)));
    numbered.map_or((None, args), |(number, rest)| (Some(number), rest))
}

/// Returns the hook and nftables priority of a built-in chain, or `None` if the table has no such chain.
fn built_in_hook_and_priority(table: &str, chain: &str) -> Option<(Hook, i64)> {
    let hook: Hook = Hook::from_name(chain).filter(|_| !chain.contains(char::is_lowercase))?;
    let priority: i64 = match (table, hook) {
        ("raw", Hook::Prerouting | Hook::Output) => -300,
        ("mangle", _) => -150,
        ("nat", Hook::Prerouting | Hook::Output) => PRIORITY_DSTNAT,
        ("nat", Hook::Input | Hook::Postrouting) => PRIORITY_SRCNAT,
        ("filter", Hook::Input | Hook::Forward | Hook::Output) => 0,
        ("security", Hook::Input | Hook::Forward | Hook::Output) => 50,
        _ => return None,
    };
    Some((hook, priority))
}
