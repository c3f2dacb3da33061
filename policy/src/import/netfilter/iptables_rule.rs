//! Reads the options of one rule of iptables.

use super::numbers::{self, ICMP, ICMPV6, IpFamily, PORT_MAX};
use super::ranges::Ranges;
use super::ruleset::{End, LIMIT, NatTarget, REVERSE_PATH, Rule, SEGMENTS, Table, Target, Test};
use std::net::IpAddr;

/// Targets after which a packet goes on in its chain, with the same addresses and ports.
const HARMLESS: [&str; 17] = [
    "MARK",
    "CONNMARK",
    "CLASSIFY",
    "DSCP",
    "TOS",
    "TTL",
    "HL",
    "CHECKSUM",
    "TRACE",
    "SECMARK",
    "CONNSECMARK",
    "SET",
    "AUDIT",
    "ECN",
    "TCPOPTSTRIP",
    "IDLETIMER",
    "FLOWOFFLOAD",
];
/// Matches that say nothing by their name: their options do.
const READ_BY_OPTION: [&str; 15] = [
    "tcp",
    "udp",
    "sctp",
    "dccp",
    "udplite",
    "icmp",
    "icmp6",
    "multiport",
    "iprange",
    "state",
    "conntrack",
    "comment",
    "addrtype",
    "pkttype",
    "set",
];

/// An option with its values.
struct RuleOption<'o> {
    name: &'o str,
    values: Vec<&'o str>,
    negated: bool,
    /// The match or the target that it stands behind.
    owner: &'o str,
}

impl<'o> RuleOption<'o> {
    fn value(&self) -> Result<&'o str, String> {
        self.values.first().copied().ok_or_else(|| format!("{} has no value", self.name))
    }

    fn wrong(&self) -> String {
        format!("`{} {}` cannot be read", self.name, self.values.join(" "))
    }

    /// The one value, as `read` understands it.
    fn read<T>(&self, read: impl FnOnce(&'o str) -> Option<T>) -> Result<T, String> {
        read(self.value()?).filter(|_| self.values.len() == 1).ok_or_else(|| self.wrong())
    }
}

/// The rule and its comment, or what is wrong with the words.
pub(super) fn read(
    words: &[(String, bool)],
    family: IpFamily,
    table: &Table,
) -> Result<(Rule, Option<String>), String> {
    let options = options(words)?;
    let (mut rule, mut comment) = (Rule::default(), None);
    let find = |name: &str| options.iter().find(|option| option.name == name);
    let mut target_name = "";
    for option in &options {
        let test = match option.name {
            "-j" | "--jump" | "-g" | "--goto" => {
                target_name = option.read(Some)?;
                rule.log = matches!(target_name, "LOG" | "NFLOG" | "ULOG");
                rule.target = target(option, table, &find)?;
                continue;
            }
            "-m" | "--match" => match module(option.value()?, &find, &mut rule.missing) {
                Some(test) => test,
                None => continue,
            },
            "--comment" => {
                comment = Some(option.value()?.to_owned());
                continue;
            }
            name if name.starts_with("--")
                && !option.owner.is_empty()
                && !READ_BY_OPTION.contains(&option.owner) =>
            {
                // Its match or its target has read it, or is not known as a whole.
                if option.owner == target_name || !is_general(name) {
                    continue;
                }
                test(option, family)?.negated_if(option.negated)
            }
            _ => test(option, family)?.negated_if(option.negated),
        };
        rule.tests.push(test);
    }
    Ok((rule, comment))
}

/// Whether a long option is one of iptables itself, and not of a match.
fn is_general(name: &str) -> bool {
    matches!(
        name,
        "--source" | "--destination" | "--protocol" | "--in-interface" | "--out-interface" | "--fragment"
    )
}

fn options(words: &[(String, bool)]) -> Result<Vec<RuleOption<'_>>, String> {
    let mut options: Vec<RuleOption<'_>> = Vec::new();
    let (mut negated, mut owner) = (false, "");
    for (word, is_quoted) in words {
        let is_text = options.last().is_some_and(|last| {
            last.values.is_empty() && matches!(last.name, "--comment" | "--log-prefix" | "--nflog-prefix")
        });
        match options.last_mut() {
            _ if word == "!" && !is_quoted && !is_text => negated = true,
            _ if word.starts_with('-') && !is_quoted && !is_text => {
                options.push(RuleOption { name: word, values: Vec::new(), negated, owner });
                negated = false;
            }
            Some(last) => {
                // Old releases print `-s ! 10.0.0.0/8`.
                last.negated |= std::mem::take(&mut negated);
                last.values.push(word);
                if matches!(last.name, "-m" | "--match" | "-j" | "--jump") {
                    owner = word;
                }
            }
            None => return Err(format!("`{word}` is no option")),
        }
    }
    if negated { Err("the rule ends with `!`".to_owned()) } else { Ok(options) }
}

/// The test of a match as a whole. `None`: its options are read one by one.
fn module<'o>(
    name: &str,
    find: &impl Fn(&str) -> Option<&'o RuleOption<'o>>,
    missing: &mut Vec<String>,
) -> Option<Test> {
    let mut assume = |holds: bool, what: &str| {
        missing.push(what.to_owned());
        Some(Test::Is(holds))
    };
    // Whether the rule has an option that holds above a limit, or one that holds below it.
    let is_below = |above: &str, below: &str| match (find(above), find(below)) {
        (Some(above), _) => above.negated,
        (None, below) => below.is_none_or(|below| !below.negated),
    };
    let value =
        |name: &str| find(name).filter(|option| !option.negated).and_then(|option| option.value().ok());
    match name {
        _ if READ_BY_OPTION.contains(&name) => None,
        "limit" => assume(is_below("", "--limit"), LIMIT),
        "hashlimit" => assume(is_below("--hashlimit-above", "--hashlimit-upto"), LIMIT),
        "connlimit" => assume(is_below("--connlimit-above", "--connlimit-upto"), LIMIT),
        "recent" if find("--set").is_some() => Some(Test::Is(is_below("", "--set"))),
        "recent" if value("--hitcount").is_some_and(|hits| hits != "1") => {
            assume(find("--update").or(find("--rcheck")).is_some_and(|check| check.negated), LIMIT)
        }
        "rpfilter" => assume(find("--invert").is_none(), REVERSE_PATH),
        // Nothing comes out of IPsec here.
        "policy" if value("--dir") == Some("in") && value("--pol").is_some() => {
            assume(value("--pol") == Some("none"), "traffic out of IPsec: there is none here")
        }
        _ => Some(Test::unknown(&format!("-m {name}"))),
    }
}

fn test(option: &RuleOption<'_>, family: IpFamily) -> Result<Test, String> {
    let end = match option.name {
        "-s" | "--source" | "--src-range" | "-i" | "--in-interface" | "--sport" | "--source-port"
        | "--sports" | "--source-ports" | "--src-type" => End::Source,
        _ => End::Destination,
    };
    let list =
        |each: &dyn Fn(&str) -> Test| Ok::<_, String>(Test::any(option.read(Some)?.split(',').map(each)));
    Ok(match option.name {
        "-s" | "--source" | "-d" | "--destination" | "--src-range" | "--dst-range" | "--ctorigdst" => {
            match option.read(|text| addresses(text, family))? {
                Some(addresses) if option.name == "--ctorigdst" => Test::OriginalAddress(addresses),
                Some(addresses) => Test::Address(end, addresses),
                None => Test::unknown("a netmask with gaps"),
            }
        }
        "-i" | "--in-interface" | "-o" | "--out-interface" => {
            let name = option.read(Some)?;
            Test::Interface(end, name.strip_suffix('+').map_or(name.to_owned(), |start| format!("{start}*")))
        }
        "-p" | "--protocol" => match option.read(Some)? {
            "all" | "0" => Test::Is(true),
            name => {
                numbers::protocol(name).map_or_else(|| Test::unknown(&format!("-p {name}")), Test::protocol)
            }
        },
        // Rules see whole packets, as conntrack makes them.
        "-f" | "--fragment" => Test::Is(false),
        "--sport"
        | "--source-port"
        | "--sports"
        | "--source-ports"
        | "--dport"
        | "--destination-port"
        | "--dports"
        | "--destination-ports" => Test::Port(end, option.read(ports)?),
        "--ports" => {
            let ports = option.read(ports)?;
            Test::any([End::Source, End::Destination].map(|end| Test::Port(end, ports.clone())))
        }
        "--ctorigdstport" => Test::OriginalPort(option.read(ports)?),
        "--icmp-type" | "--icmpv6-type" => {
            let protocol = if option.name == "--icmp-type" { ICMP } else { ICMPV6 };
            let text = option.read(Some)?;
            let (name, code) = text.split_once('/').unwrap_or((text, "0"));
            match numbers::icmp_type(protocol, name) {
                _ if name == "any" || name == "255" && protocol == ICMP => Test::Is(true),
                // Queries have no other code.
                Some(number) if code == "0" => Test::IcmpType(protocol, Ranges::of([number])),
                Some(_) => Test::Is(false),
                None => Test::unknown(&format!("ICMP type {name}")),
            }
        }
        "--syn" => Test::TcpFlags(SEGMENTS.map(|flags| flags & 0x17 == 0x02)),
        "--tcp-flags" => {
            let bits =
                |list: &&str| list.split(',').try_fold(0, |bits, flag| Some(bits | numbers::tcp_flag(flag)?));
            match option.values.iter().map(bits).collect::<Vec<_>>()[..] {
                [Some(mask), Some(set)] => Test::TcpFlags(SEGMENTS.map(|flags| flags & mask == set)),
                _ => return Err(option.wrong()),
            }
        }
        "--state" | "--ctstate" => list(&|state| match state {
            "NEW" => Test::State { new: true, established: false },
            "ESTABLISHED" => Test::State { new: false, established: true },
            "RELATED" | "INVALID" | "UNTRACKED" => Test::State { new: false, established: false },
            "DNAT" => Test::Dnat,
            other => Test::unknown(&format!("--ctstate {other}")),
        })?,
        "--ctdir" => Test::Reply.negated_if(option.read(Some)? != "REPLY"),
        "--src-type" | "--dst-type" => list(&|name| Test::address_type(end, name))?,
        "--pkt-type" => Test::Is(matches!(option.read(Some)?, "unicast" | "host")),
        "--match-set" => {
            Test::Unknown(format!("iptables-save does not show the ipset {}", option.value()?).into())
        }
        name => Test::unknown(name),
    })
}

fn target<'o>(
    option: &RuleOption<'_>,
    table: &Table,
    find: &impl Fn(&str) -> Option<&'o RuleOption<'o>>,
) -> Result<Target, String> {
    let name = option.value()?;
    let nat = |key: &str, target: fn(NatTarget) -> Target| {
        let to = find(key).or(find("--to")).ok_or_else(|| format!("{name} has no {key}"))?;
        // Without an address, or with ports that are shifted.
        let is_odd = to.value()?.starts_with(':') || to.value()?.contains('/');
        if is_odd {
            Ok(Target::unknown(&format!("{name} to {}", to.value()?)))
        } else {
            to.read(nat_target).map(target)
        }
    };
    Ok(match name {
        _ if matches!(option.name, "-g" | "--goto") => Target::Goto(name.to_owned()),
        _ if table.chains.contains_key(name) => Target::Jump(name.to_owned()),
        "ACCEPT" => Target::Accept,
        "DROP" => Target::Drop,
        "REJECT" => Target::Reject,
        "RETURN" => Target::Return,
        "DNAT" => nat("--to-destination", Target::Dnat)?,
        "SNAT" => nat("--to-source", Target::Snat)?,
        "MASQUERADE" => Target::Masquerade,
        "REDIRECT" | "TPROXY" => Target::redirect(),
        "TCPMSS" => Target::Mss(find("--set-mss").map(|mss| mss.read(|text| text.parse().ok())).transpose()?),
        "CT" if find("--notrack").is_some() => Target::unknown("notrack"),
        "LOG" | "NFLOG" | "ULOG" | "CT" => Target::Continue,
        _ if HARMLESS.contains(&name) => Target::Continue,
        // Targets have names in capitals. Any other is a chain, which is missed later.
        _ if name.contains(char::is_lowercase) => Target::Jump(name.to_owned()),
        _ => Target::unknown(&format!("-j {name}")),
    })
}

/// Prefixes, ranges, or addresses with netmasks. `Some(None)`: a netmask has gaps.
fn addresses(list: &str, family: IpFamily) -> Option<Option<Ranges>> {
    let mut ranges = Vec::new();
    for text in list.split(',') {
        if text.contains(':') != (family == IpFamily::V6) {
            return None;
        }
        let masked =
            text.split_once('/').and_then(|(address, mask)| Some((address, mask.parse::<IpAddr>().ok()?)));
        ranges.push(match (text.split_once('-'), masked) {
            (Some((first, last)), _) => (numbers::prefix(first)?.0, numbers::prefix(last)?.1),
            (None, Some((address, mask))) => match ipnet::ip_mask_to_prefix(mask) {
                Ok(length) => numbers::prefix(&format!("{address}/{length}"))?,
                Err(_) => return Some(None),
            },
            (None, None) => numbers::prefix(text)?,
        });
    }
    Some(Some(ranges.into_iter().collect::<Ranges>().and(&family.addresses())))
}

/// `80,443,5000:5010`; a range may lack an end.
fn ports(list: &str) -> Option<Ranges> {
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        let end = |end: &str, open| if end.is_empty() && !text.is_empty() { Some(open) } else { port(end) };
        Some((end(first, 0)?, end(last, PORT_MAX)?))
    };
    list.split(',').map(range).collect()
}

fn port(text: &str) -> Option<u128> {
    text.parse::<u16>().ok().map(u128::from)
}

/// `10.0.0.1`, `10.0.0.1-10.0.0.4:80-90`, `[fd00::1]:80`.
fn nat_target(text: &str) -> Option<NatTarget> {
    let (addresses, ports) = match text.rsplit_once(':') {
        Some((addresses, ports)) if addresses.ends_with(']') || !addresses.contains(':') => {
            (addresses, Some(ports))
        }
        _ => (text, None),
    };
    let range = |text: &str, read: &dyn Fn(&str) -> Option<u128>| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some((read(first)?, read(last)?)).filter(|(first, last)| first <= last)
    };
    let address = |text: &str| text.trim_matches(['[', ']']).parse().ok().map(numbers::of_address);
    let ports = match ports {
        Some(ports) => Some(range(ports, &port)?),
        None => None,
    };
    Some(NatTarget { addresses: range(addresses, &address)?, ports })
}
