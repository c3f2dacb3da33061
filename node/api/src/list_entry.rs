//! Parses the entries of address lists.

use ipnet::IpNet;
use std::net::IpAddr;
use std::str::FromStr;
pub use tidegate_sync::cluster::lists::{LIST_PREFIXES_MAX, TOTAL_HOST_NAMES_MAX, TOTAL_LIST_PREFIXES_MAX};

/// An entry of an address list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AddressListEntry {
    /// A prefix, or a single address.
    Prefix(IpNet),
    /// A host name, in lower case.
    Host(String),
}

impl FromStr for AddressListEntry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<AddressListEntry, Self::Err> {
        if let Ok(prefix) =
            text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| IpNet::from(ip.to_canonical())))
        {
            return Ok(AddressListEntry::Prefix(prefix.trunc()));
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
        };
        // Require a top-level domain that starts with a letter, so that a mistyped address or text from an
        // error page is not accepted as a host name.
        let has_domain =
            name.rsplit_once('.').is_some_and(|(_, top)| top.starts_with(|c: char| c.is_ascii_alphabetic()));
        match has_domain && name.len() <= 253 && name.split('.').all(is_label) {
            true => Ok(AddressListEntry::Host(name.to_ascii_lowercase())),
            false => {
                Err("expected an IP address, a prefix such as 192.0.2.0/24, or a fully qualified host name \
                     such as deb.example.org")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a mistyped address or text from an error page is accepted as a host name.
    #[test]
    fn entries_are_prefixes_or_qualified_names() {
        let prefix = |text: &str| Ok(AddressListEntry::Prefix(text.parse().unwrap()));
        assert_eq!("192.0.2.7/24".parse(), prefix("192.0.2.0/24"));
        assert_eq!("::ffff:192.0.2.7".parse(), prefix("192.0.2.7/32"));
        assert_eq!("Deb.Example.org.".parse(), Ok(AddressListEntry::Host("deb.example.org".into())));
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
            assert!(wrong.parse::<AddressListEntry>().is_err(), "{wrong}");
        }
    }
}
