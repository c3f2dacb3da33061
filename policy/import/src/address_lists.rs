//! Explains how to fill the address lists of an imported policy.

use super::draft::{DraftAddressList, ListContents};
use serde::Serialize;
use std::fmt;

/// Maximum number of address lists in a policy.
pub(crate) const MAX_ADDRESS_LISTS: usize = 256;
/// Maximum number of host names in all address lists together.
pub(crate) const MAX_HOST_NAMES: usize = 1024;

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
            ListContents::InternetServices(settings) => vec![
                format!("# Save the addresses of {} in {name}.txt", shell_word(&settings.join("; "))),
                format!("tidegate list replace {name} --file {name}.txt"),
            ],
            ListContents::ThreatFeed(feed) => vec![
                format!("# On each node, put the URL of the threat feed {} into", shell_word(feed)),
                format!("# /etc/tidegate/feeds/{name}.conf; see \"Update a list from a URL\" in feeds.md"),
                format!("systemctl start tidegate-feed@{name}.service"),
                format!("systemctl enable --now tidegate-feed@{name}.timer"),
            ],
            ListContents::HostNames(hosts) => {
                let hosts: Vec<String> = hosts.iter().map(|host| shell_word(host)).collect();
                vec![format!("tidegate list add {name} {}", hosts.join(" "))]
            }
        };
        ListToFill { name: name.to_owned(), commands }
    }
}

/// Returns a host name as an address list stores it, or `None` if a list does not accept the name.
pub(crate) fn parse_host_name(text: &str) -> Option<String> {
    let name: &str = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let (_, top_level_domain): (&str, &str) = name.rsplit_once('.')?;
    // A leading hyphen would turn the name into an option of the command that fills the list.
    let is_valid: bool = top_level_domain.starts_with(|c: char| c.is_ascii_alphabetic())
        && !name.starts_with('-')
        && name.len() <= 253
        && name.split('.').all(is_label);
    is_valid.then(|| name.to_ascii_lowercase())
}

/// Quotes text from the source configuration, so that a shell reads it as one word and runs nothing.
pub(crate) fn shell_word(text: &str) -> String {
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
            "     Run `ipset` on the old router. A list holds only addresses and prefixes, so first check\n     \
             that the set has no ports, MAC addresses or `nomatch` entries."
        )?;
    }
    writeln!(f, "  3. Apply the imported policy.")
}
