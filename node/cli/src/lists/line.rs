//! Parses one line of a list file, or one entry on the command line.

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use std::net::IpAddr;
use tidegate_api::AddressListEntry;

const LINE_BYTES_MAX: usize = 64 << 10;

const ENTRY_HELP: &str = "expected an IP address, a prefix such as 192.0.2.0/24, a range such as \
    192.0.2.10-192.0.2.20, or a fully qualified host name such as deb.example.org";
const SEVERAL_ENTRIES_HELP: &str =
    "the line has more than one entry. Put each entry on its own line, or remove the other columns";
const NETMASK_HELP: &str = "expected a contiguous netmask such as 255.255.255.0, and not a wildcard mask. \
    Write a prefix as ADDRESS/LENGTH, or a range as FIRST-LAST";
const JSON_HELP: &str = "the file is JSON. Convert it to one entry per line, for example with \
    `jq -r '.. | .cidr? // empty' FILE`, where `cidr` is the key that holds the addresses";
const HOSTS_FILE_HELP: &str = "the file is a hosts file. To list its host names, convert it with \
    `awk '!/^#/ && $2 ~ /[.][a-z]/ && $2 !~ /^localhost/ { print $2 }' FILE`";
const IPSET_HELP: &str = "the file is an ipset dump. Convert it with \
    `ipset save SET | awk '$1 == \"add\" && !/nomatch/ { print $3 }'`";

/// The meaning of one line or argument.
#[derive(Default, Debug)]
pub(super) struct Parsed {
    /// A range has several entries, and a comment has none.
    pub(super) entries: Vec<AddressListEntry>,
    /// The ways in which the entries may differ from what the author meant.
    pub(super) warnings: Vec<String>,
}

impl Parsed {
    fn from_prefix(prefix: IpNet) -> Parsed {
        let network: IpNet = prefix.trunc();
        let warning: Option<String> =
            (network != prefix).then(|| format!("{prefix} has host bits set, and is read as {network}"));
        Parsed { entries: vec![AddressListEntry::Prefix(network)], warnings: warning.into_iter().collect() }
    }
}

/// Parses a command-line argument, which has neither comments nor further columns. The error is a hint.
pub(super) fn parse_argument(text: &str) -> Result<Parsed, &'static str> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let mut parsed: Parsed = match words[..] {
        [entry] => parse_entry(entry)?,
        [first, "-", last] => parse_entry(&format!("{first}-{last}"))?,
        [address, mask] if is_netmask(mask) => parse_entry(&format!("{address}/{mask}"))?,
        _ => return Err(ENTRY_HELP),
    };
    if is_netmask(text) {
        parsed.warnings.push(format!("{text} is read as an address; write a netmask as ADDRESS/{text}"));
    }
    Ok(parsed)
}

/// Parses a line of a list file. The error is a hint.
pub(super) fn parse_line(line: &str) -> Result<Parsed, &'static str> {
    let line: &str = line.split('#').next().unwrap_or_default().trim();
    if line.is_empty() || line.starts_with(';') {
        return Ok(Parsed::default());
    }
    if line.len() > LINE_BYTES_MAX {
        return Err(other_format_help(line, &[])
            .unwrap_or("the line is longer than 64 KiB. Put each entry on its own line"));
    }
    let (data, comment): (&str, &str) = split_semicolon_comment(line);
    let columns: Vec<&str> = split_columns(data).collect();
    if let Some(help) = other_format_help(data, &columns) {
        return Err(help);
    }
    let (mut parsed, ignored): (Parsed, &[&str]) = parse_leading_columns(&columns)?;
    let is_address = |column: &&str| resembles_address(column);
    if let Some(address) = ignored.iter().copied().find(is_address) {
        let address_count: usize = columns
            .iter()
            .flat_map(|column| column.split(['-', '/']))
            .filter(|part| resembles_address(part))
            .count();
        if address_count > 2 || ignored.first().is_some_and(is_address) {
            return Err(SEVERAL_ENTRIES_HELP);
        }
        parsed.warnings.push(format!("only the first column is read, so {} is ignored", quote(address)));
    }
    if let Some(address) = split_columns(comment).next().filter(is_address) {
        parsed
            .warnings
            .push(format!("{} is ignored, because it is read as part of a comment", quote(address)));
    }
    Ok(parsed)
}

/// Returns true if an invalid first line may name the columns. A mistyped address has digits.
pub(super) fn may_be_header(line: &str) -> bool {
    line.len() <= LINE_BYTES_MAX
        && !line.contains(char::is_numeric)
        && other_format_help(line.trim(), &[]).is_none()
}

/// Shortens and escapes text from a file, which may have been downloaded.
pub(super) fn quote(text: &str) -> String {
    format!("{:?}", text.trim().chars().take(60).collect::<String>())
}

fn split_columns(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | '"')).filter(|it| !it.is_empty())
}

/// Splits a line at the `;` that starts its comment. A `;` separates columns if an address follows it, except
/// in text such as `192.0.2.1 ; 198.51.100.7 reported it`.
fn split_semicolon_comment(line: &str) -> (&str, &str) {
    let first_column: &str = split_columns(line).next().unwrap_or_default();
    let starts_with_address: bool = parse_address(first_column).is_some();
    let starts_with_host: bool = matches!(first_column.parse(), Ok(AddressListEntry::Host(_)));
    let mut end: usize = line.find(';').unwrap_or(line.len());
    for field in line.split(';').skip(1) {
        let words: Vec<&str> = split_columns(field).take(2).collect();
        let next: &str = words.first().copied().unwrap_or_default();
        let is_column: bool = match field.starts_with(char::is_whitespace) || line[..end].ends_with(' ') {
            true => starts_with_address && parse_address(next).is_some() && words.len() == 1,
            false => !starts_with_host && resembles_address(next) && parse_entry(next).is_ok(),
        };
        if !is_column {
            break;
        }
        end += 1 + field.len();
    }
    line.split_at(end)
}

/// Recognises a line of a format that is not supported, and returns how to convert that format.
fn other_format_help(line: &str, columns: &[&str]) -> Option<&'static str> {
    let is_json_array =
        |rest: &str| rest.trim_start().chars().next().is_none_or(|c| matches!(c, '"' | '{' | '[' | ']'));
    if line.starts_with('{') || line.strip_prefix('[').is_some_and(is_json_array) {
        return Some(JSON_HELP);
    }
    match columns {
        ["create" | "add", _, _, ..] | ["Name:", _] => Some(IPSET_HELP),
        [address, name, ..]
            if parse_address(address).is_some_and(|it| it.is_unspecified() || it.is_loopback())
                && !line.contains(',')
                && !resembles_address(name)
                && name.contains(char::is_alphabetic) =>
        {
            Some(HOSTS_FILE_HELP)
        }
        _ => None,
    }
}

/// Parses the entry at the start of a line, and returns it with the columns that follow it.
fn parse_leading_columns<'a>(columns: &'a [&'a str]) -> Result<(Parsed, &'a [&'a str]), &'static str> {
    let is_range_end = |text: &str| text.starts_with(|c: char| c.is_ascii_digit()) || resembles_address(text);
    match columns {
        [] => Err(ENTRY_HELP),
        [first, "-", last, rest @ ..] if is_range_end(last) => {
            Ok((parse_entry(&format!("{first}-{last}"))?, rest))
        }
        [first, second, rest @ ..]
            if first.ends_with('-') || second.strip_prefix(['-', '/']).is_some_and(is_range_end) =>
        {
            Ok((parse_entry(&format!("{first}{second}"))?, rest))
        }
        [_, "/", ..] => Err(ENTRY_HELP),
        [first, rest @ ..] => {
            let address: Option<IpAddr> = parse_address(first);
            let second: &str = rest.first().copied().unwrap_or_default();
            if let (Some(first), Some(second)) = (address, parse_address(second)) {
                return Ok((parse_address_columns(first, second)?, &rest[1..]));
            }
            let mut parsed: Parsed = parse_entry(first)?;
            // Text from an error page may start with a host name.
            if !rest.is_empty() && matches!(parsed.entries[..], [AddressListEntry::Host(_)]) {
                return Err("a host name must be alone on its line. Start a comment with `#`");
            }
            if let Some(prefix) = address.and_then(|it| likely_prefix(it, second)) {
                parsed.warnings.push(format!("{first} is read as one address; write a prefix as {prefix}"));
            }
            Ok((parsed, rest))
        }
    }
}

/// Returns the prefix that an address and the next column spell, if that column is more likely a prefix
/// length than a count.
fn likely_prefix(address: IpAddr, column: &str) -> Option<IpNet> {
    let prefix: IpNet = IpNet::new(address, column.parse().ok()?).ok()?;
    (prefix == prefix.trunc() && prefix.max_prefix_len() - prefix.prefix_len() >= 3).then_some(prefix)
}

/// Parses an address, a prefix with a length or a netmask, a range with a hyphen, or a host name.
fn parse_entry(text: &str) -> Result<Parsed, &'static str> {
    if let Ok(prefix) = text.parse::<IpNet>() {
        return Ok(Parsed::from_prefix(prefix));
    }
    if let Ok(entry) = text.parse::<AddressListEntry>() {
        return Ok(Parsed { entries: vec![entry], warnings: Vec::new() });
    }
    let address_pair = |separator: char| {
        let (left, right): (&str, &str) = text.split_once(separator)?;
        parse_address(left).zip(parse_address(right))
    };
    match (address_pair('-'), address_pair('/')) {
        (Some((first, last)), _) => expand_range(first, last),
        (_, Some((address, mask))) => apply_netmask(address, mask).map(Parsed::from_prefix),
        _ => Err(ENTRY_HELP),
    }
}

/// Parses two address columns, which are either an address with its netmask, or the ends of a range.
fn parse_address_columns(first: IpAddr, second: IpAddr) -> Result<Parsed, &'static str> {
    const AMBIGUOUS_HELP: &str = "the second column could be a netmask or the end of a range. Write a prefix \
        as ADDRESS/LENGTH, or a range as FIRST-LAST";
    if first.is_ipv4() != second.is_ipv4() {
        return expand_range(first, second);
    }
    let (start, end): (u128, u128) = (to_bits(first), to_bits(second));
    if let Ok(prefix) = apply_netmask(first, second) {
        let is_ambiguous: bool = match prefix.prefix_len() {
            // Lists of reserved addresses have lines such as `240.0.0.0 255.255.255.255`.
            32 if first.is_ipv4() => first.is_unspecified() || (is_above_unicast(first) && start & 0xff == 0),
            0 => true,
            1..8 => prefix != prefix.trunc(),
            _ => false,
        };
        return if is_ambiguous { Err(AMBIGUOUS_HELP) } else { Ok(Parsed::from_prefix(prefix)) };
    }
    let is_wildcard_mask: bool = end < start && first.is_ipv4() && end >> 24 == 0;
    if is_wildcard_mask || (is_above_unicast(second) && !is_above_unicast(first)) {
        return Err(NETMASK_HELP);
    }
    let mut parsed: Parsed = expand_range(first, second)?;
    // Large published ranges consist of whole networks, so these columns may be two unrelated addresses.
    if end - start > 0xffff && (start & 0xff != 0 || end & 0xff != 0xff) {
        parsed.warnings.push(format!("the columns are read as the whole range from {first} to {second}"));
    }
    Ok(parsed)
}

fn apply_netmask(address: IpAddr, mask: IpAddr) -> Result<IpNet, &'static str> {
    // As a wildcard mask, 0.0.0.0 means one address. As a netmask, it means all addresses.
    if address.is_ipv4() != mask.is_ipv4() || (mask.is_unspecified() && !address.is_unspecified()) {
        return Err(NETMASK_HELP);
    }
    IpNet::with_netmask(address, mask).map_err(|_| NETMASK_HELP)
}

/// Returns the fewest prefixes that cover exactly the addresses from `first` to `last`.
fn expand_range(first: IpAddr, last: IpAddr) -> Result<Parsed, &'static str> {
    let prefixes: IpSubnets = match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4Subnets::new(first, last, 0).into(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6Subnets::new(first, last, 0).into(),
        _ => return Err("both ends of a range must be IPv4 addresses, or both must be IPv6 addresses"),
    };
    if first > last {
        return Err("the range ends before it starts. Put the lower address first, or put unrelated \
            addresses on separate lines");
    }
    Ok(Parsed { entries: prefixes.map(AddressListEntry::Prefix).collect(), warnings: Vec::new() })
}

fn parse_address(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>().ok().map(|address| address.to_canonical())
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns true for multicast addresses and all higher ones, which is where netmasks lie.
fn is_above_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.octets()[0] >= 224,
        IpAddr::V6(address) => address.is_multicast(),
    }
}

/// Returns true for an IPv4 netmask of 8 to 31 bits. The netmask of 32 bits is also the broadcast address.
fn is_netmask(text: &str) -> bool {
    text.parse().is_ok_and(|mask| matches!(ipnet::ipv4_mask_to_prefix(mask), Ok(8..32)))
}

/// Returns true for an address, a prefix or a range, even if it is mistyped.
fn resembles_address(text: &str) -> bool {
    let start: &str = text.split(['-', '/']).next().unwrap_or_default();
    let resembles_ipv4: bool =
        start.matches('.').count() == 3 && start.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    let resembles_ipv6: bool = start.contains("::") && start.starts_with(|c: char| c.is_ascii_digit());
    let is_host: bool = matches!(text.parse(), Ok(AddressListEntry::Host(_)));
    !is_host && (resembles_ipv4 || resembles_ipv6 || parse_address(start).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the entries as text, and the number of warnings.
    fn summarise(parsed: Result<Parsed, &str>) -> (String, usize) {
        let Parsed { entries, warnings } = parsed.unwrap();
        let to_text = |entry: AddressListEntry| match entry {
            AddressListEntry::Prefix(prefix) => prefix.to_string(),
            AddressListEntry::Host(host) => host,
        };
        let entries: Vec<String> = entries.into_iter().map(to_text).collect();
        (entries.join(" "), warnings.len())
    }

    /// Fails if a published notation is refused, or is read as its first address only.
    #[test]
    fn ranges_netmasks_and_columns_are_read() {
        for line in [
            "192.0.2.0-192.0.2.255",
            "192.0.2.0 - 192.0.2.255 , 000 , Example",
            "192.0.2.0 -192.0.2.255",
            "192.0.2.0- 192.0.2.255",
            "192.0.2.0\t192.0.2.255\t24\t3049\tExample Net\tZZ\tNone",
            "192.0.2.0 192.0.2.255",
            "192.0.2.0,192.0.2.255,ZZ",
            "192.0.2.0;192.0.2.255;ZZ",
            "192.0.2.0 ; 192.0.2.255 ; ZZ",
            "\"192.0.2.0\",\"192.0.2.255\",\"Example, Inc.\"",
            "\"192.0.2.0\";\"192.0.2.255\"",
            "192.0.2.0/255.255.255.0",
            "192.0.2.0 255.255.255.0",
            "192.0.2.0;255.255.255.0",
            "192.0.2.0 /24",
            "192.0.2.0/24,",
            "192.0.2.0/24 - scanner 2026-01-01 12:30:00",
            "192.0.2.0/24 ; SBL1, reported by 198.51.100.7",
        ] {
            assert_eq!(summarise(parse_line(line)), ("192.0.2.0/24".to_owned(), 0), "{line}");
        }
        for (line, entries) in [
            ("192.0.2.10-192.0.2.20", "192.0.2.10/31 192.0.2.12/30 192.0.2.16/30 192.0.2.20/32"),
            ("2001:db8::,2001:db8::2", "2001:db8::/127 2001:db8::2/128"),
            ("2001:db8:: ffff:ffff::", "2001:db8::/32"),
            ("0.0.0.0-255.255.255.255", "0.0.0.0/0"),
            ("1.0.0.0 1.255.255.255", "1.0.0.0/8"),
            ("224.0.0.0 240.0.0.0", "224.0.0.0/4"),
            ("192.0.2.7 255.255.255.255", "192.0.2.7/32"),
            ("192.0.2.7\t9", "192.0.2.7/32"),
            ("192.0.2.7 scanner.example.org", "192.0.2.7/32"),
            ("192.0.2.7-dsl.example.org", "192.0.2.7-dsl.example.org"),
            ("127.0.0.1 ; localhost", "127.0.0.1/32"),
            (";192.0.2.7", ""),
        ] {
            assert_eq!(summarise(parse_line(line)), (entries.to_owned(), 0), "{line}");
        }
    }

    /// Fails if a line that its author may have meant differently is refused, or is accepted in silence.
    #[test]
    fn ambiguous_lines_get_a_warning() {
        for (line, entries) in [
            ("192.0.2.7/2", "192.0.0.0/2"),
            ("192.0.2.7 255.255.255.0", "192.0.2.0/24"),
            ("192.0.2.0 24", "192.0.2.0/32"),
            ("192.0.2.1 to 192.0.2.9", "192.0.2.1/32"),
            ("192.0.2.1 ; 198.51.100.7 reported it", "192.0.2.1/32"),
            ("192.0.2.0/24 ; 192.0.2.7", "192.0.2.0/24"),
            ("192.0.2.0;192.0.2.256", "192.0.2.0/32"),
            ("deb.example.org;192.0.2.7", "deb.example.org"),
        ] {
            assert_eq!(summarise(parse_line(line)), (entries.to_owned(), 1), "{line}");
        }
        assert_eq!(summarise(parse_line("192.0.2.1,198.51.100.7")).1, 1);
    }

    /// Fails if a mask becomes a range, if addresses are dropped, or if a refusal does not name its cause.
    #[test]
    fn unclear_lines_and_other_formats_are_refused() {
        for (line, help) in [
            ("192.0.2.9-192.0.2.1", "ends before"),
            ("192.0.2.9;192.0.2.1", "ends before"),
            ("192.0.2.1-2001:db8::1", "both ends"),
            ("192.0.2.1 2001:db8::1", "both ends"),
            ("192.0.2.0 255.0.255.0", "contiguous"),
            ("192.0.2.0 225.255.255.0", "contiguous"),
            ("192.0.2.0/255.0.255.0", "contiguous"),
            ("192.0.2.0 0.0.0.255", "wildcard"),
            ("192.0.2.0/0.0.0.255", "wildcard"),
            ("192.0.2.7 0.0.0.0", "wildcard"),
            ("192.0.2.7/0.0.0.0", "wildcard"),
            ("240.0.0.0 255.255.255.255", "could be a netmask"),
            ("10.0.0.0 192.0.0.0", "could be a netmask"),
            ("192.0.2.1 192.0.2.2 192.0.2.3", "more than one"),
            ("192.0.2.1;192.0.2.2;192.0.2.3", "more than one"),
            ("192.0.2.1-192.0.2.2,ZZ,192.0.2.3", "more than one"),
            ("192.0.2.0/24,198.51.100.0/24", "more than one"),
            ("192.0.2.0 192.0.2.256", "more than one"),
            ("192.0.2.10 - 20", "expected"),
            (",", "expected"),
            ("example.org is for sale", "alone"),
            ("{\"cidr\":\"192.0.2.0/24\"}", "jq"),
            ("[\"192.0.2.0/24\"]", "jq"),
            ("[", "jq"),
            ("0.0.0.0 ads.example.org", "hosts file"),
            ("127.0.0.1\tlocalhost", "hosts file"),
            ("::1 localhost ip6-localhost", "hosts file"),
            ("create bad hash:net family inet", "ipset save"),
            ("add bad 192.0.2.0/24", "ipset save"),
        ] {
            assert!(parse_line(line).expect_err(line).contains(help), "{line}");
        }
    }

    /// Fails if an argument cannot be a range or have a netmask, or if two addresses in one become a range.
    #[test]
    fn arguments_hold_one_entry() {
        for text in ["10.0.0.0-10.0.0.255", "10.0.0.0 - 10.0.0.255", "10.0.0.0 255.255.255.0"] {
            assert_eq!(summarise(parse_argument(text)), ("10.0.0.0/24".to_owned(), 0), "{text}");
        }
        assert_eq!(summarise(parse_argument("10.0.0.7/255.255.255.0")), ("10.0.0.0/24".to_owned(), 1));
        assert_eq!(summarise(parse_argument("255.255.255.0")), ("255.255.255.0/32".to_owned(), 1));
        for text in ["10.0.0.1,10.0.0.9", "10.0.0.1 10.0.0.9", ""] {
            assert!(parse_argument(text).is_err(), "{text}");
        }
    }
}
