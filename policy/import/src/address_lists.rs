//! Explains how to fill the address lists of an imported policy.

use super::draft::{DraftAddressList, ListContents};
use serde::Serialize;
use std::fmt;

/// An address list that the imported policy declares, and that the operator must fill.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ListToFill {
    pub name: String,
    /// The shell commands that fill the list, in order.
    pub commands: Vec<String>,
}

impl From<&DraftAddressList> for ListToFill {
    fn from(list: &DraftAddressList) -> Self {
        let name: &str = &list.name;
        let commands: Vec<String> = match &list.contents {
            ListContents::Ipset(ipset) => vec![
                format!(
                    "ipset save {} | awk '$1 == \"add\" && !/nomatch/ {{ print $3 }}' > {name}.txt",
                    shell_word(ipset)
                ),
                format!("tidegate list replace {name} --file {name}.txt"),
            ],
            ListContents::HostNames(hosts) => {
                let hosts: Vec<String> = hosts.iter().map(|host| shell_word(host)).collect();
                vec![format!("tidegate list add {name} {}", hosts.join(" "))]
            }
        };
        ListToFill { name: name.to_owned(), commands }
    }
}

/// Quotes text from the source configuration, so that a shell reads it as one word and runs nothing.
fn shell_word(text: &str) -> String {
    match text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c)) && !text.is_empty() {
        true => text.to_owned(),
        false => format!("'{}'", text.replace(char::is_control, " ").replace('\'', "'\\''")),
    }
}

/// Writes the steps that put the lists into service without a moment in which a deny rule matches nothing.
pub(crate) fn write_instructions(f: &mut fmt::Formatter<'_>, lists: &[ListToFill]) -> fmt::Result {
    if lists.is_empty() {
        return Ok(());
    }
    writeln!(f, "A new address list is empty, so a rule that denies it denies nothing. Keep this order:")?;
    writeln!(
        f,
        "  1. Declare the lists: add these tables to the node's active policy, and apply that policy."
    )?;
    for list in lists {
        writeln!(f, "       [[address_list]]\n       name = \"{}\"", list.name)?;
    }
    writeln!(f, "  2. Fill the lists:")?;
    for command in lists.iter().flat_map(|list| &list.commands) {
        writeln!(f, "       {command}")?;
    }
    if lists.iter().flat_map(|list| &list.commands).any(|command| command.starts_with("ipset")) {
        writeln!(
            f,
            "     Run `ipset` on the old router. Lists have no `nomatch` exceptions; split such prefixes."
        )?;
    }
    writeln!(f, "  3. Apply the imported policy.")
}
