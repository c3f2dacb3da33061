//! Address lists and blocks.

use crate::UnansweredNode;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::str::FromStr;
pub use tidegate_sync::cluster::lists::{ListChange, ListEdit};

/// What can stand in a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ListEntry {
    /// A prefix, or a single address.
    Prefix(IpNet),
    /// A host name, in lower case.
    Host(String),
}

impl FromStr for ListEntry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ListEntry, Self::Err> {
        if let Ok(prefix) =
            text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| IpNet::from(ip.to_canonical())))
        {
            return Ok(ListEntry::Prefix(prefix.trunc()));
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
        };
        // Neither a mistyped address nor a word of an error page is one.
        let has_domain =
            name.rsplit_once('.').is_some_and(|(_, top)| top.starts_with(|c: char| c.is_ascii_alphabetic()));
        match has_domain && name.len() <= 253 && name.split('.').all(is_label) {
            true => Ok(ListEntry::Host(name.to_ascii_lowercase())),
            false => {
                Err("expected an IP address, a prefix such as 192.0.2.0/24, or a fully qualified host name \
                     such as deb.example.org")
            }
        }
    }
}

/// `list add`, `remove`, `replace`.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListRequest {
    /// The `[[address_list]]`.
    pub list: String,
    /// What is done.
    pub edit: ListEdit,
    /// Each a [`ListEntry`].
    pub entries: Vec<String>,
}

/// What came of it.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListEdited {
    /// The list.
    pub list: String,
    /// Whether it holds anything else than before.
    pub changed: bool,
    /// How many entries it has now.
    pub entries: u64,
}

/// `list show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct ListQuery {
    /// This one, with its entries; `None`: all, without them.
    pub list: Option<String>,
}

/// Lists, as they are in force at the node that is asked.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListsShow {
    /// By name.
    pub lists: Vec<ListShow>,
}

/// One of them.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListShow {
    /// Its name.
    pub name: String,
    /// Whether the policy in force declares it. Entries stay when it does not, for a policy that may come back.
    pub in_policy: bool,
    /// How many entries it has.
    pub entries: u64,
    /// Host names that have no address.
    pub unresolved: Vec<String>,
    /// Its prefixes, if it was asked for by name.
    pub prefixes: Vec<IpNet>,
    /// Its host names, likewise.
    pub hosts: Vec<ListedHost>,
}

/// A host name in a list.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListedHost {
    /// The name.
    pub name: String,
    /// Those that it has, or had lately.
    pub addresses: Vec<IpAddr>,
}

/// `block ADDRESS`.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct BlockRequest {
    /// The addresses.
    pub prefix: IpNet,
    /// For how long; `None`: until somebody ends it.
    pub for_s: Option<u64>,
    /// For colleagues.
    pub why: String,
    /// Also if somebody is connected to a node from there.
    pub yes: bool,
}

/// `unblock`.
#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(rename_all = "snake_case")]
pub enum UnblockRequest {
    /// All blocks of exactly this prefix.
    Prefix(IpNet),
    /// The one of that number.
    Number(String),
}

/// A block.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct BlockShow {
    /// Its number: 16 hexadecimal digits.
    pub number: String,
    /// The addresses.
    pub prefix: IpNet,
    /// Since when (RFC 3339).
    pub since: String,
    /// Seconds until it ends; `None`: never by itself.
    pub left_s: Option<f64>,
    /// Who made it.
    pub by: String,
    /// Why.
    pub why: String,
    /// `false`: it waits for a quorum, and is in force at the nodes that have heard of it.
    pub agreed: bool,
}

/// Blocks: all that there are, or those that were just made or ended.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct Blocks {
    /// The oldest first.
    pub blocks: Vec<BlockShow>,
    /// Why the cluster has not agreed on the change yet.
    pub not_agreed: Option<String>,
    /// Nodes that have not heard of it then.
    pub unanswered_nodes: Vec<UnansweredNode>,
    /// Other blocks that still hold addresses of an ended one.
    pub remaining: Vec<BlockShow>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Red when a mistyped address or a word of an error page goes into a list as a host name.
    #[test]
    fn entries_are_prefixes_or_whole_names() {
        let prefix = |text: &str| Ok(ListEntry::Prefix(text.parse().unwrap()));
        assert_eq!("192.0.2.7/24".parse(), prefix("192.0.2.0/24"));
        assert_eq!("::ffff:192.0.2.7".parse(), prefix("192.0.2.7/32"));
        assert_eq!("Deb.Example.org.".parse(), Ok(ListEntry::Host("deb.example.org".into())));
        for wrong in [
            "192.0.2.256",
            "10.0.0.1-10.0.0.9",
            "Forbidden",
            "<html>",
            "*.example.org",
            "a..org",
            "10.0.0.0/33",
            "",
        ] {
            assert!(wrong.parse::<ListEntry>().is_err(), "{wrong}");
        }
    }
}
