//! Parses `[[address_list]]`: named lists for use in rules, whose entries can change without a new policy
//! revision.

use crate::fields::looks_like_address;
use crate::location::quote_for_message;
use crate::parse::keys::ADDRESS_LIST_KEYS;
use crate::parse::objects::{IndexByName, name_or_placeholder, open_named_tables};
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use std::net::{IpAddr, SocketAddr};
use tidegate_rules::AddressList;

pub(crate) const ADDRESS_LISTS_MAX: usize = 256;
/// Maximum number of DNS servers per list, the same limit as in `resolv.conf`.
const DNS_SERVERS_MAX: usize = 3;
const DNS_PORT: u16 = 53;

pub(crate) fn parse_address_lists(
    root: &TomlSection<'_>,
    index: &mut IndexByName,
    sets: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<AddressList> {
    let mut lists = Vec::new();
    for (section, name) in
        open_named_tables(root, "address_list", ADDRESS_LIST_KEYS, ADDRESS_LISTS_MAX, index, r)
    {
        section.description(r);
        if let Some(name) =
            name.as_deref().filter(|name| looks_like_address(name) || sets.contains_key(*name))
        {
            let (reason, help) = match looks_like_address(name) {
                true => ("it looks like an IP address", "choose a name that starts with a letter"),
                false => ("an [[address_set]] has the same name", "rename one of the two"),
            };
            let message =
                format!("the name of address_list {} is ambiguous: {reason}", quote_for_message(name));
            r.error(section.header_offset, message, help.to_string());
        }
        lists.push(AddressList {
            name: name_or_placeholder(name),
            dns_servers: parse_dns_servers(&section, r),
            max_age_s: section.integer("max_age_s", r),
            text_offset: section.header_offset,
        });
    }
    lists
}

fn parse_dns_servers(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<SocketAddr> {
    let texts = section.strings("dns", r).unwrap_or_default();
    if let Some((at, _)) = texts.get(DNS_SERVERS_MAX) {
        let message =
            format!("`dns` in {} has more than {DNS_SERVERS_MAX} servers", section.diagnostic_label);
        r.error(
            *at,
            message,
            "shorten the list: keep the DNS servers that your hosts query first".to_string(),
        );
    }
    let parse_server = |(at, text): (usize, &str)| {
        let server = text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| (ip, DNS_PORT).into())).ok();
        if server.is_none() {
            let help = "write an address such as \"10.0.2.53\" or \"10.0.2.53:5353\"";
            r.error(
                at,
                format!("{} is not a valid DNS server address", quote_for_message(text)),
                help.to_string(),
            );
        }
        server
    };
    texts.into_iter().filter_map(parse_server).collect()
}
