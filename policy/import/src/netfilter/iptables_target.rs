//! Converts the target of an iptables rule, and names the effects that are not imported.

use super::encoding;
use super::iptables_match::parse_port;
use super::iptables_options::Extension;
use super::ruleset::{MssClamp, NatTarget, Target};

/// Non-terminating targets that change neither a verdict nor the packet's route or contents.
const HARMLESS_TARGETS: [&str; 10] =
    ["LOG", "NFLOG", "ULOG", "TRACE", "AUDIT", "CHECKSUM", "IDLETIMER", "LED", "RATEEST", "FLOWOFFLOAD"];
const SOURCE_PORTS_FINDING: &str =
    "the port range for source NAT is not imported; Tidegate allocates the ports itself";

/// Returns the target for `-j`, and appends the effects that are not imported to `unimported`.
///
/// These options cannot affect a verdict, and are not evaluated: `--reject-with`, `--random`, `--random-fully`,
/// `--persistent`, `--ctevents`, `--expevents`, and the options of the logging targets.
pub(super) fn parse_target(target: &Extension<'_>, unimported: &mut Vec<String>) -> Result<Target, String> {
    let name: &str = target.name;
    let mut continue_without = |effect: &str| {
        unimported.push(format!("{effect} (`-j {name}`) is not imported"));
        Target::Continue
    };
    Ok(match name {
        "ACCEPT" => Target::Accept,
        "DROP" => Target::Drop,
        "REJECT" => Target::Reject,
        "RETURN" => Target::Return,
        "DNAT" => parse_nat(target, "--to-destination", Target::Dnat)?,
        "SNAT" => {
            let snat: Target = parse_nat(target, "--to-source", Target::Snat)?;
            if matches!(snat, Target::Snat(NatTarget { port_range: Some(_), .. })) {
                unimported.push(SOURCE_PORTS_FINDING.to_owned());
            }
            snat
        }
        "MASQUERADE" => {
            if target.has("--to-ports") {
                unimported.push(SOURCE_PORTS_FINDING.to_owned());
            }
            Target::Masquerade
        }
        "REDIRECT" | "TPROXY" => Target::unsupported_redirect(),
        "TCPMSS" => Target::ClampMss(target.number("--set-mss")?.map_or(MssClamp::PathMtu, MssClamp::Fixed)),
        "CT" => parse_conntrack_target(target, unimported),
        "MARK" | "CONNMARK" | "HMARK" => continue_without("setting a mark"),
        "SECMARK" | "CONNSECMARK" => continue_without("setting a security mark"),
        "CLASSIFY" => continue_without("setting the traffic class"),
        "DSCP" | "TOS" | "ECN" | "TCPOPTSTRIP" => continue_without("changing the packet's header"),
        "TTL" | "HL" if may_expire_packet(target)? => Target::unsupported(&format!("-j {name}")),
        "TTL" | "HL" => continue_without("changing the hop limit"),
        "SET" => match target.value("--add-set").or(target.value("--del-set")) {
            Some(set) => continue_without(&format!("updating ipset {set}")),
            None => continue_without("setting a mark or traffic class from an ipset"),
        },
        _ if HARMLESS_TARGETS.contains(&name) => Target::Continue,
        // Target names are upper case. Any other name is an undefined chain, which is detected later.
        _ if name.contains(char::is_lowercase) => Target::Jump(name.to_owned()),
        _ => Target::unsupported(&format!("-j {name}")),
    })
}

/// Returns true if a `TTL` or `HL` target may lower the hop limit so far that the packet is discarded.
fn may_expire_packet(target: &Extension<'_>) -> Result<bool, String> {
    let new_value: Option<u32> = target.number("--ttl-set")?.or(target.number("--hl-set")?);
    Ok(new_value.is_some_and(|hops| hops <= 1) || target.has("--ttl-dec") || target.has("--hl-dec"))
}

fn parse_conntrack_target(target: &Extension<'_>, unimported: &mut Vec<String>) -> Target {
    if target.has("--notrack") {
        return Target::unsupported("notrack");
    }
    // A conntrack zone decides which packets belong to the same connection, so it affects verdicts.
    if let Some(zone) = target.options.iter().find(|option| option.name.starts_with("--zone")) {
        return Target::unsupported(&format!("-j CT {}", zone.name));
    }
    if let Some(helper) = target.value("--helper") {
        unimported.push(format!("assigning the conntrack helper {helper} is not imported"));
    }
    if let Some(policy) = target.value("--timeout") {
        unimported.push(format!("assigning the conntrack timeout policy {policy} is not imported"));
    }
    Target::Continue
}

/// Parses a NAT target whose addresses and ports are in the option `key`.
fn parse_nat(
    target: &Extension<'_>,
    key: &str,
    to_target: fn(NatTarget) -> Target,
) -> Result<Target, String> {
    let Some(option) = target.find(key) else {
        return Err(format!("target {} requires {key}", target.name));
    };
    let text: &str = option.require_first_value()?;
    // Targets without an address, and shifted port ranges, are not supported.
    if text.starts_with(':') || text.contains('/') {
        Ok(Target::unsupported(&format!("{} to {text}", target.name)))
    } else {
        option.parse_value(parse_nat_target).map(to_target)
    }
}

/// Parses a NAT target such as `10.0.0.1`, `10.0.0.1-10.0.0.4:80-90` or `[fd00::1]:80`.
fn parse_nat_target(text: &str) -> Option<NatTarget> {
    let (addresses, ports) = match text.rsplit_once(':') {
        Some((addresses, ports)) if addresses.ends_with(']') || !addresses.contains(':') => {
            (addresses, Some(ports))
        }
        _ => (text, None),
    };
    let parse_range = |text: &str, parse: &dyn Fn(&str) -> Option<u128>| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some((parse(first)?, parse(last)?)).filter(|(first, last)| first <= last)
    };
    let parse_address = |text: &str| text.trim_matches(['[', ']']).parse().ok().map(encoding::encode_address);
    let port_range = match ports {
        Some(ports) => Some(parse_range(ports, &parse_port)?),
        None => None,
    };
    Some(NatTarget { address_range: parse_range(addresses, &parse_address)?, port_range })
}
