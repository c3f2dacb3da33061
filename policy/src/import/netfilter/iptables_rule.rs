//! Parses the options of one iptables rule.

use super::numbers::{self, ICMP, ICMPV6, IpFamily, PORT_MAX};
use super::ranges::Ranges;
use super::ruleset::{End, LIMIT, NatTarget, REVERSE_PATH, Rule, SEGMENTS, Table, Target, Test};
use std::net::IpAddr;

/// Non-terminating targets that do not change a packet's addresses or ports.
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
/// Match extensions whose name alone imposes no condition. Their options are parsed individually.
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
/// The options of the matches and targets that are evaluated as a unit. Every other option is parsed as a
/// condition of the rule, regardless of its position.
const EXTENSION_OPTIONS: [(&str, &str); 16] = [
    ("limit", "--limit --limit-burst"),
    (
        "hashlimit",
        "--hashlimit --hashlimit-upto --hashlimit-above --hashlimit-burst --hashlimit-mode --hashlimit-name \
         --hashlimit-srcmask --hashlimit-dstmask --hashlimit-htable-size --hashlimit-htable-max \
         --hashlimit-htable-expire --hashlimit-htable-gcinterval --hashlimit-rate-match --hashlimit-rate-interval",
    ),
    ("connlimit", "--connlimit-upto --connlimit-above --connlimit-mask --connlimit-saddr --connlimit-daddr"),
    (
        "recent",
        "--set --rcheck --update --remove --seconds --reap --hitcount --rttl --name --rsource --rdest --mask",
    ),
    ("rpfilter", "--loose --validmark --accept-local --invert"),
    ("policy", "--dir --pol --strict --reqid --spi --proto --mode --tunnel-src --tunnel-dst --next"),
    ("REJECT", "--reject-with"),
    ("DNAT", "--to-destination --random --persistent"),
    ("SNAT", "--to-source --random --random-fully --persistent"),
    ("MASQUERADE", "--to-ports --random --random-fully"),
    ("REDIRECT", "--to-ports --random"),
    ("TPROXY", "--on-port --on-ip --tproxy-mark"),
    ("TCPMSS", "--set-mss --clamp-mss-to-pmtu"),
    ("CT", "--notrack --helper --timeout --ctevents --expevents --zone --zone-orig --zone-reply"),
    (
        "LOG",
        "--log-level --log-prefix --log-tcp-sequence --log-tcp-options --log-ip-options --log-uid --log-macdecode",
    ),
    ("NFLOG", "--nflog-group --nflog-prefix --nflog-range --nflog-size --nflog-threshold"),
];
/// Options whose value is free text, which may look like an option.
const TEXT_OPTIONS: [&str; 6] =
    ["--comment", "--log-prefix", "--nflog-prefix", "--ulog-prefix", "--string", "--hex-string"];
/// Bounds the time spent on one rule: each option is compared with the options before it.
const OPTIONS_MAX: usize = 256;

/// An option with its values.
struct RuleOption<'o> {
    name: &'o str,
    values: Vec<&'o str>,
    negated: bool,
    /// For one of [`EXTENSION_OPTIONS`]: the index of the `-m` or `-j` option that it belongs to.
    owner: Option<usize>,
}

impl<'o> RuleOption<'o> {
    fn value(&self) -> Result<&'o str, String> {
        self.values.first().copied().ok_or_else(|| format!("option {} requires a value", self.name))
    }

    fn wrong(&self) -> String {
        format!("cannot parse `{} {}`", self.name, self.values.join(" "))
    }

    /// Parses the option's value with `read`. Fails unless there is exactly one valid value.
    fn read<T>(&self, read: impl FnOnce(&'o str) -> Option<T>) -> Result<T, String> {
        read(self.value()?).filter(|_| self.values.len() == 1).ok_or_else(|| self.wrong())
    }
}

/// Parses the arguments of a rule. Returns the rule and its comment, or an error message.
pub(super) fn read(
    words: &[String],
    family: IpFamily,
    table: &Table,
) -> Result<(Rule, Option<String>), String> {
    let options = options(words)?;
    let (mut rule, mut comment) = (Rule::default(), None);
    for (index, option) in options.iter().enumerate().filter(|(_, option)| option.owner.is_none()) {
        let find: &FindOption<'_> =
            &|name| options.iter().find(|own| own.owner == Some(index) && own.name == name);
        match option.name {
            "-j" | "--jump" | "-g" | "--goto" => {
                rule.log = matches!(option.read(Some)?, "LOG" | "NFLOG" | "ULOG");
                rule.target = target(option, table, find)?;
            }
            "-m" | "--match" => rule.tests.extend(module(option.read(Some)?, find, &mut rule.missing)),
            "--comment" => comment = Some(option.value()?.to_owned()),
            _ => rule.tests.push(test(option, family)?.negated_if(option.negated)),
        }
    }
    Ok((rule, comment))
}

/// Looks up an option of one match or target by its name.
type FindOption<'o> = dyn Fn(&str) -> Option<&'o RuleOption<'o>> + 'o;

fn options(words: &[String]) -> Result<Vec<RuleOption<'_>>, String> {
    let mut options: Vec<RuleOption<'_>> = Vec::new();
    let mut negated: bool = false;
    for word in words {
        if options.len() > OPTIONS_MAX {
            return Err(format!("the rule has more than {OPTIONS_MAX} options"));
        }
        let is_text: bool =
            options.last().is_some_and(|last| last.values.is_empty() && TEXT_OPTIONS.contains(&last.name));
        match options.last_mut() {
            _ if word == "!" && !is_text => negated = true,
            _ if word.starts_with('-') && !is_text => {
                let (name, values): (&str, Vec<&str>) =
                    word.split_once('=').map_or((word, Vec::new()), |(name, value)| (name, vec![value]));
                if !word.starts_with("--") && word.len() > 2 {
                    return Err(format!(
                        "cannot parse `{word}`: an option and its value must be separate words"
                    ));
                }
                let (name, owner): (&str, Option<usize>) = resolve_option(name, &options)?;
                options.push(RuleOption { name, values, negated, owner });
                negated = false;
            }
            Some(last) => {
                // Old releases print `-s ! 10.0.0.0/8`.
                last.negated |= std::mem::take(&mut negated);
                last.values.push(word);
            }
            None => return Err(format!("expected an option, found `{word}`")),
        }
    }
    if negated { Err("the rule ends with `!`".to_owned()) } else { Ok(options) }
}

/// Returns the full name of an option, and the index of the earlier match or target that it belongs to.
///
/// iptables accepts unique abbreviations. An abbreviated condition stays as it is and counts as unsupported, which
/// is safe. An abbreviated `--jump` must be expanded, or the verdict would be lost.
fn resolve_option<'o>(name: &'o str, earlier: &[RuleOption<'_>]) -> Result<(&'o str, Option<usize>), String> {
    let mut known: Vec<(&str, Option<usize>)> = vec![("--jump", None), ("--goto", None), ("--match", None)];
    for (index, option) in earlier.iter().enumerate().rev() {
        if matches!(option.name, "-m" | "--match" | "-j" | "--jump")
            && let Some((_, names)) =
                EXTENSION_OPTIONS.iter().find(|(extension, _)| option.values == [*extension])
        {
            known.extend(names.split(' ').map(|name| (name, Some(index))));
        }
    }
    known.retain(|(full, _)| full.starts_with(name));
    match (known.iter().find(|(full, _)| *full == name), known.first()) {
        (Some(exact), _) => Ok(*exact),
        (None, None) => Ok((name, None)),
        (None, Some(first)) if known.iter().all(|(full, _)| *full == first.0) => Ok(*first),
        (None, Some(_)) => Err(format!("the abbreviation `{name}` is ambiguous")),
    }
}

/// Returns the test for a match extension. If the test is an assumption, such as that traffic is below a rate
/// limit, appends a description to `missing`. Returns `None` if the extension's options are parsed
/// individually.
fn module(name: &str, find: &FindOption<'_>, missing: &mut Vec<String>) -> Option<Test> {
    let mut assume = |holds: bool, what: &str| {
        missing.push(what.to_owned());
        Some(Test::Is(holds))
    };
    // Returns true if the rule matches below the limit, given the names of its "above" and "below" options.
    let is_below = |above: &str, below: &str| match (find(above), find(below)) {
        (Some(above), _) => above.negated,
        (None, below) => below.is_none_or(|below| !below.negated),
    };
    let value =
        |name: &str| find(name).filter(|option| !option.negated).and_then(|option| option.value().ok());
    match name {
        _ if READ_BY_OPTION.contains(&name) => None,
        "limit" => assume(is_below("", "--limit"), LIMIT),
        "hashlimit" => {
            assume(is_below("--hashlimit-above", "--hashlimit-upto") && is_below("", "--hashlimit"), LIMIT)
        }
        "connlimit" => assume(is_below("--connlimit-above", "--connlimit-upto"), LIMIT),
        "recent" if find("--set").is_some() => Some(Test::Is(is_below("", "--set"))),
        "recent"
            if value("--hitcount").is_some_and(|hits| hits.parse::<u32>().is_ok_and(|hits| hits > 1)) =>
        {
            assume(find("--update").or(find("--rcheck")).is_some_and(|check| check.negated), LIMIT)
        }
        "rpfilter" => assume(find("--invert").is_none(), REVERSE_PATH),
        // Tidegate does not terminate IPsec, so no packet arrives through an IPsec policy.
        "policy" if value("--dir") == Some("in") && value("--pol").is_some() => assume(
            value("--pol") == Some("none"),
            "IPsec is not supported, so `-m policy` never matches with `--pol ipsec`, and always matches \
             with `--pol none`",
        ),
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
                None => Test::Unknown("non-contiguous netmasks are not supported".into()),
            }
        }
        "-i" | "--in-interface" | "-o" | "--out-interface" => {
            // The wildcard of iptables is `+`. It takes `*` literally, unlike `Test::Interface`.
            let name: &str = option.read(|name| Some(name).filter(|name| !name.ends_with('*')))?;
            Test::Interface(end, name.strip_suffix('+').map_or(name.to_owned(), |start| format!("{start}*")))
        }
        "-p" | "--protocol" => match option.read(decimal)? {
            "all" | "0" => Test::Is(true),
            name => {
                numbers::protocol(name).map_or_else(|| Test::unknown(&format!("-p {name}")), Test::protocol)
            }
        },
        // Rules see only packets that conntrack has reassembled.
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
            let text: &str = option.read(decimal)?;
            let (name, code) = text.split_once('/').unwrap_or((text, "0"));
            match numbers::icmp_type(protocol, name) {
                _ if name == "any" || name == "255" && protocol == ICMP => Test::Is(true),
                // ICMP queries always have code 0.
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
        "--ctdir" => Test::Reply.negated_if(!option.read(Some)?.eq_ignore_ascii_case("REPLY")),
        "--src-type" | "--dst-type" => list(&|name| Test::address_type(end, name))?,
        "--pkt-type" => Test::Is(matches!(&*option.read(Some)?.to_ascii_lowercase(), "unicast" | "host")),
        "--match-set" => Test::Unknown(
            format!("iptables-save does not show the contents of ipset {}", option.value()?).into(),
        ),
        name => Test::unknown(name),
    })
}

fn target(option: &RuleOption<'_>, table: &Table, find: &FindOption<'_>) -> Result<Target, String> {
    let name = option.value()?;
    let nat = |key: &str, target: fn(NatTarget) -> Target| {
        let to = find(key).ok_or_else(|| format!("target {name} requires {key}"))?;
        // Targets without an address, and shifted port ranges, are not supported.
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
        // Target names are upper case. Any other name is an undefined chain, which is detected later.
        _ if name.contains(char::is_lowercase) => Target::Jump(name.to_owned()),
        _ => Target::unknown(&format!("-j {name}")),
    })
}

/// Parses a list of prefixes, ranges or addresses with netmasks. Returns `Some(None)` for a non-contiguous
/// netmask, and `None` for invalid input.
fn addresses(list: &str, family: IpFamily) -> Option<Option<Ranges>> {
    let mut ranges = Vec::new();
    for text in list.split(',') {
        if text.contains(':') != (family == IpFamily::V6) || decimal(text).is_none() {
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

/// Parses a port list such as `80,443,5000:5010`. A range may be open-ended.
fn ports(list: &str) -> Option<Ranges> {
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        let end = |end: &str, open| if end.is_empty() && !text.is_empty() { Some(open) } else { port(end) };
        Some((end(first, 0)?, end(last, PORT_MAX)?))
    };
    list.split(',').map(range).collect()
}

fn port(text: &str) -> Option<u128> {
    decimal(text)?.parse::<u16>().ok().map(u128::from)
}

/// Returns the text unless a number in it has a leading zero, which iptables reads as octal.
fn decimal(text: &str) -> Option<&str> {
    let is_octal: fn(&str) -> bool = |part| part.len() > 1 && part.starts_with('0') && !part.contains(':');
    (!text.split(['.', '/', '-']).any(is_octal)).then_some(text)
}

/// Parses a NAT target such as `10.0.0.1`, `10.0.0.1-10.0.0.4:80-90` or `[fd00::1]:80`.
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
