//! Refuses blocks of the public addresses of NAT. The engines compare blocks with the real addresses of a
//! flow, so such a block would not stop the host that the operator means.

use crate::commands::error::ApiError;
use crate::node::Node;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use tidegate_rules::{NatPrefixMapping, PolicyFile, SourceNat, SourceNatAddress, StaticNat};

/// Checks that a block of `prefix` would take effect under the active policy. A prefix that only contains
/// public addresses among others is accepted if `is_confirmed` is true. Returns warnings that name the inside
/// addresses which then stay unblocked.
pub(crate) fn check_block_of_public_address(
    node: &Node,
    prefix: IpNet,
    is_confirmed: bool,
) -> Result<Vec<String>, ApiError> {
    let Some(active) = node.core.policy.active_policy() else { return Ok(Vec::new()) };
    let is_interface_address: bool = prefix.addr().is_ipv4()
        && prefix.prefix_len() == prefix.max_prefix_len()
        && node
            .core
            .kernel_mirror
            .subscribe_updates()
            .borrow()
            .snapshot
            .is_local_address(prefix.addr().into());
    check_prefix(&active.policy_file, prefix, is_interface_address, is_confirmed).map_err(ApiError::refused)
}

/// The public addresses of a NAT rule that lie in a blocked prefix, and the inside addresses behind them.
struct Translation {
    /// The kind and the name of the rule.
    rule: String,
    public: IpNet,
    inside: IpNet,
    /// False if the inside addresses do not form a prefix, so that `inside` also contains other hosts.
    is_exact: bool,
}

impl Translation {
    fn describe(&self) -> String {
        let part: &str = if self.is_exact { "" } else { "a part of " };
        format!("{} translates {} to {part}{}", self.rule, display(self.public), display(self.inside))
    }

    fn advice(&self) -> String {
        match self.is_exact {
            true => format!("`tidegate block {}` blocks the inside address", display(self.inside)),
            false => "name a single public address to learn the inside address to block".to_owned(),
        }
    }
}

/// Returns the warnings for a block of `prefix`, or the message with which the block is refused.
/// `is_interface_address` is true if `prefix` is an IPv4 address of one of this node's interfaces.
fn check_prefix(
    file: &PolicyFile,
    prefix: IpNet,
    is_interface_address: bool,
    is_confirmed: bool,
) -> Result<Vec<String>, String> {
    let embedded =
        file.nat64.iter().find_map(|entry| Some((entry.prefix, entry.prefix.embedded_net(prefix)?)));
    if let Some((nat64_prefix, v4)) = embedded.filter(|(_, v4)| v4.prefix_len() > 0) {
        let [shown, v4]: [String; 2] = [prefix, v4].map(display);
        return Err(format!(
            "{shown} is inside the NAT64 prefix {nat64_prefix}, where it stands for {v4}\n  \
             help: `tidegate block {v4}` blocks it for IPv4 and IPv6 clients"
        ));
    }
    let mut translations: Vec<Translation> = find_translations(file, prefix, is_interface_address);
    translations.retain(|it| !prefix.contains(&it.inside));
    let mut help: Vec<String> = translations
        .iter()
        .filter(|it| it.public == prefix)
        .map(|it| format!("{}; {}", it.describe(), it.advice()))
        .collect();
    let shown: String = display(prefix);
    // A static NAT address belongs to one host, even if it is also a virtual address.
    let is_static: bool = file.static_nat.iter().any(|nat| IpNet::from(nat.public_prefix).contains(&prefix));
    let is_sharing =
        |(_, nat): &(&str, &SourceNat)| !is_static && shares_prefix(file, nat, prefix, is_interface_address);
    if let Some((table, nat)) = file.source_translations().find(is_sharing) {
        let kind: &str = if table == "nat64" { "NAT64" } else { "source NAT" };
        help.push(format!(
            "{kind} `{}` can share {shown} among many hosts; find the inside host with `tidegate session \
             list --source-prefix {shown} --source-port PORT` or by `nat_source` in the session logs, and \
             block that host",
            nat.name
        ));
    }
    if !help.is_empty() {
        return Err(format!(
            "a block of {shown} would not stop the hosts behind NAT, because blocks apply to inside \
             addresses\n  help: {}",
            help.join("\n  help: ")
        ));
    }
    let warnings: Vec<String> = translations
        .iter()
        .map(|it| format!("{}, which stays unblocked; {}", it.describe(), it.advice()))
        .collect();
    if warnings.is_empty() || is_confirmed {
        return Ok(warnings);
    }
    Err(format!(
        "{shown} contains public addresses of NAT, but blocks apply to inside addresses\n  {}\n  \
         help: add `--yes` to block the other addresses of the prefix",
        warnings.join("\n  ")
    ))
}

/// Returns what the static and destination NAT rules do with the addresses of `prefix`.
fn find_translations(file: &PolicyFile, prefix: IpNet, is_interface_address: bool) -> Vec<Translation> {
    let mut found: Vec<Translation> = Vec::new();
    for nat in &file.static_nat {
        if let Some(IpNet::V4(public)) = intersection(prefix, nat.public_prefix.into()) {
            let (rule, inside): (String, IpNet) =
                (format!("static NAT `{}`", nat.name), static_inside_prefix(nat, public).into());
            found.push(Translation { rule, public: public.into(), inside, is_exact: true });
        }
    }
    for nat in &file.prefix_nat {
        if let Some(IpNet::V6(public)) = intersection(prefix, nat.prefix_map.public_prefix().into()) {
            let inside: Ipv6Net = enclosing_inside_prefix(&nat.prefix_map, public);
            found.push(Translation {
                rule: format!("static NAT `{}`", nat.name),
                public: public.into(),
                inside: inside.into(),
                is_exact: inside.prefix_len() == public.prefix_len(),
            });
        }
    }
    for nat in &file.destination_nat {
        let Some(server) = nat.address else { continue };
        // A rule for any destination redirects traffic, and gives its server no public address.
        let mut publics: Vec<IpNet> = nat
            .destination_addresses
            .iter()
            .filter(|destination| destination.prefix_len() > 0)
            .filter_map(|destination| intersection(prefix, (*destination).into()))
            .collect();
        if is_interface_address && nat.matches_interface_addresses {
            publics = vec![prefix];
        }
        found.extend(publics.into_iter().map(|public| Translation {
            rule: format!("destination NAT `{}`", nat.name),
            public,
            inside: IpAddr::V4(server).into(),
            is_exact: true,
        }));
    }
    found
}

/// Returns true if `nat` can use every address of `prefix` as the source address of inside hosts.
fn shares_prefix(file: &PolicyFile, nat: &SourceNat, prefix: IpNet, is_interface_address: bool) -> bool {
    let IpNet::V4(wanted) = prefix else { return false };
    match nat.address {
        SourceNatAddress::Keep => false,
        SourceNatAddress::Interface => is_interface_address,
        SourceNatAddress::Group => file
            .groups
            .iter()
            .flat_map(|group| &group.virtual_addresses)
            .any(|(_, address)| IpNet::from(*address) == prefix),
        SourceNatAddress::Pool(index) => file
            .nat_pools
            .get(usize::from(index))
            .is_some_and(|pool| Ipv4Net::aggregate(&pool.addresses).iter().any(|it| it.contains(&wanted))),
    }
}

/// Returns the smaller of two prefixes if one contains the other. Prefixes cannot overlap in any other way.
fn intersection(a: IpNet, b: IpNet) -> Option<IpNet> {
    if a.contains(&b) { Some(b) } else { b.contains(&a).then_some(a) }
}

/// Returns the inside prefix for `public`, which must lie within the rule's public prefix.
fn static_inside_prefix(nat: &StaticNat, public: Ipv4Net) -> Ipv4Net {
    let offset: u32 = public.network().to_bits() & nat.public_prefix.hostmask().to_bits();
    let first: Ipv4Addr = Ipv4Addr::from_bits(nat.internal_prefix.network().to_bits() | offset);
    Ipv4Net::new(first, public.prefix_len()).unwrap_or(nat.internal_prefix)
}

/// Returns an inside prefix that contains the hosts of `public`, which must lie within the mapping's public
/// prefix. The result is shorter than `public` if `public` ends within the 16-bit word to which the
/// translation adds its checksum adjustment (RFC 6296 section 3).
fn enclosing_inside_prefix(mapping: &NatPrefixMapping, public: Ipv6Net) -> Ipv6Net {
    let whole: Ipv6Net = mapping.private_prefix();
    let Some(first) = mapping.to_private(IpAddr::V6(public.network()).into()) else { return whole };
    // The bits after the mapping's prefix differ only in the adjusted word.
    let adjusted_bits: u128 = (first.0 ^ public.network().to_bits()) & whole.hostmask().to_bits();
    let word_start: u8 = (adjusted_bits.leading_zeros() / 16 * 16) as u8;
    let is_word_split: bool = (word_start..word_start + 16).contains(&public.prefix_len());
    let length: u8 = if is_word_split { word_start } else { public.prefix_len() };
    Ipv6Net::new(Ipv6Addr::from_bits(first.0), length).map_or(whole, |inside| inside.trunc())
}

/// Formats a prefix, without its length if it is a single address.
fn display(prefix: IpNet) -> String {
    if prefix.prefix_len() == prefix.max_prefix_len() {
        prefix.addr().to_string()
    } else {
        prefix.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"
zone = [{ name = "outside", services = ["any"] }, { name = "inside", services = ["any"] }]
group = [{ id = 1, addresses = { outside = ["192.0.2.1", "192.0.2.21"] } }]
nat_pool = [{ name = "staff", addresses = ["198.51.100.10", "198.51.100.11"] }]
source_nat = [
  { name = "staff", from = "inside", to = "outside", source = "10.0.4.0/22", address = "staff" },
  { name = "others", from = "inside", to = "outside", address = "group" },
]
static_nat = [
  { name = "mail", zone = "outside", outside = "192.0.2.20/30", inside = "10.0.2.8/30" },
  { name = "v6", zone = "outside", outside = "2001:db8:1::/48", inside = "fd01:203:405::/48" },
]
destination_nat = [
  { name = "web", destination = "192.0.2.80", protocol = "tcp", destination_port = 443, address = "10.0.3.10" },
  { name = "exempt", destination = "203.0.113.53", protocol = "udp", destination_port = 53, address = "keep" },
  { name = "dns", from = "inside", destination = "any", protocol = "udp", destination_port = 53, address = "10.0.3.53" },
]
"#;

    fn parse(text: &str) -> PolicyFile {
        let report = tidegate_policy::check(text, "test.toml");
        report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors))
    }

    fn check(prefix: &str, is_confirmed: bool) -> Result<Vec<String>, String> {
        check_prefix(&parse(POLICY), prefix.parse().unwrap(), false, is_confirmed)
    }

    /// Fails if a public address is accepted, even with `--yes`, or if the advice names the wrong address. The
    /// IPv6 addresses are those of RFC 6296 section 3.6.
    #[test]
    fn public_address_is_refused_with_inside_address() {
        for (public, expected) in [
            ("192.0.2.21/32", "`tidegate block 10.0.2.9`"),
            ("192.0.2.22/31", "`tidegate block 10.0.2.10/31`"),
            ("192.0.2.80/32", "`tidegate block 10.0.3.10`"),
            ("2001:db8:1:d550::1234/128", "`tidegate block fd01:203:405:1::1234`"),
            ("2001:db8:1:d550::/64", "`tidegate block fd01:203:405:1::/64`"),
            ("2001:db8:1::/48", "`tidegate block fd01:203:405::/48`"),
            ("2001:db8:1:d500::/56", "a part of fd01:203:405::/48"),
        ] {
            let message = check(public, true).unwrap_err();
            assert!(message.contains(expected) && !message.contains("source NAT"), "{message}");
        }
    }

    /// Fails if an address that many hosts share is accepted, or is refused without a way to find the host.
    #[test]
    fn shared_address_is_refused_with_advice() {
        for shared in ["192.0.2.1/32", "198.51.100.11/32", "198.51.100.10/31"] {
            assert!(check(shared, true).unwrap_err().contains("tidegate session list"), "{shared}");
        }
        let mut file = parse(POLICY);
        file.source_nat[1].address = SourceNatAddress::Interface;
        let is_refused = |is_own| check_prefix(&file, "192.0.2.2/32".parse().unwrap(), is_own, true).is_err();
        assert_eq!([true, false].map(is_refused), [true, false]);
    }

    /// Fails if a block inside the prefix leaves the server open to IPv4 clients.
    #[test]
    fn nat64_addresses_are_refused_with_advice() {
        let file = parse(
            "zone = [{ name = 'lan', services = ['any'] }]\ngroup = [{ id = 1, addresses = { wan = '192.0.2.1' } }]\n\
             nat64 = [{ name = 'v6', from = 'lan' }]",
        );
        let check = |prefix: &str| check_prefix(&file, prefix.parse().unwrap(), false, true);
        assert!(check("64:ff9b::c633:6407/128").unwrap_err().contains("`tidegate block 198.51.100.7`"));
        assert!(check("192.0.2.1/32").unwrap_err().contains("NAT64 `v6` can share"));
        assert_eq!(check("64:ff9b::/96"), Ok(Vec::new()));
    }

    /// Fails if a wider prefix hides that the inside hosts stay unblocked, or cannot be blocked at all.
    #[test]
    fn wider_prefix_needs_confirmation() {
        assert!(check("192.0.2.0/24", false).unwrap_err().contains("--yes"));
        let warnings = check("192.0.2.0/24", true).unwrap();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("10.0.2.8/30") && warnings[1].contains("10.0.3.10"), "{warnings:?}");
        assert!(check("2001:db8::/32", true).unwrap()[0].contains("fd01:203:405::/48"));
    }

    /// Fails if a redirect of all destinations, an exemption, or a rule that keeps the address prevents a block.
    #[test]
    fn untranslated_addresses_are_accepted() {
        for prefix in ["203.0.113.9/32", "203.0.113.53/32", "10.0.2.9/32", "fd01:203:405::1/128", "0.0.0.0/0"]
        {
            assert_eq!(check(prefix, false), Ok(Vec::new()), "{prefix}");
        }
        let mut file = parse(POLICY);
        file.destination_nat[0].address = Some(Ipv4Addr::new(192, 0, 2, 80));
        assert_eq!(check_prefix(&file, "192.0.2.80/32".parse().unwrap(), false, false), Ok(Vec::new()));
    }
}
