//! Parses the match expressions of nftables rules: fields, values, sets and maps.

use super::numbers::{self, ICMP, ICMPV6, IpFamily, PORT_MAX, TCP};
use super::ranges::Ranges;
use super::ruleset::{End, REVERSE_PATH, SEGMENTS, Test};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const HIDDEN_NAME: &str = "wildcard interface names (such as `eth*`) cannot be imported from a set. Write a \
    separate nftables rule for each wildcard, and import again";

/// Bit values of `ct state` and `ct status`.
const CT_STATES: [(&str, u128); 5] =
    [("invalid", 1), ("established", 2), ("related", 4), ("new", 8), ("untracked", 64)];
const CT_DNAT: u128 = 32;

/// The field that the left operand of a comparison refers to.
#[derive(Clone, Copy)]
enum Field {
    Interface(End),
    Address(End, IpFamily),
    OriginalAddress(IpFamily),
    Port(End),
    OriginalPort,
    Protocol,
    Family,
    IcmpType(u128),
    IcmpCode,
    Direction,
    AddressType(End),
    PacketType,
}

/// The named sets, maps, counters and limits of a table.
pub(super) struct NamedObjects<'j> {
    objects: BTreeMap<(&'j str, &'j str), &'j Value>,
    /// Names of the sets to which rules add elements at run time.
    filled: BTreeSet<&'j str>,
    /// Cached tests of named sets, keyed by set name and left operand. Thousands of rules may refer to one
    /// large set.
    tests: BTreeMap<(&'j str, String), Test>,
    /// The named address sets that rules refer to.
    pub(super) address_sets: Vec<(Ranges, String)>,
}

impl<'j> NamedObjects<'j> {
    pub(super) fn new(listed: &[(&'j str, &'j Value)]) -> Self {
        let objects = listed.iter().map(|(kind, object)| ((*kind, text(&object["name"])), *object)).collect();
        let statements = listed.iter().filter_map(|(_, rule)| rule["expr"].as_array()).flatten();
        let filled = statements
            .filter_map(|s| s["set"]["set"].as_str().or(s["map"]["map"].as_str())?.strip_prefix('@'));
        NamedObjects { objects, filled: filled.collect(), tests: BTreeMap::new(), address_sets: Vec::new() }
    }

    pub(super) fn find(&self, kind: &str, name: &str) -> Option<&'j Value> {
        self.objects.get(&(kind, name)).copied()
    }

    /// Converts a `match` statement to a test. Appends a description to `missing` for each feature that is
    /// not imported, such as a reverse-path check or later changes to a dynamic set.
    pub(super) fn test(&mut self, body: &'j Value, missing: &mut Vec<String>) -> Result<Test, String> {
        let (left, right, operator) = (&body["left"], &body["right"], text(&body["op"]));
        if left.is_null() || right.is_null() {
            return Err("a `match` has no left or right operand".to_owned());
        }
        if has_unknown_key(left) {
            return Ok(unknown(left));
        }
        // The equivalent of `iptables -f`. Rules see reassembled packets, whose fragment offset is 0.
        if left["&"][0]["payload"]["field"] == "frag-off"
            && left["&"][1] == 0x1fff
            && right == 0
            && operator == "!="
        {
            return Ok(Test::Is(false));
        }
        if let (true, Some(exists)) =
            (left["fib"]["flags"][0] == "saddr", right.as_bool().or((right == 0).then_some(false)))
        {
            missing.push(REVERSE_PATH.to_owned());
            return Ok(Test::Is(exists == (operator != "!=")));
        }
        let (elements, set) = self.elements(right, missing)?;
        if let Some(test) = flags(left, operator, &[right]) {
            return Ok(test);
        }
        let is_list = right.is_array() || operator == "in" && left.get("ct").is_some();
        let holds = match (operator, set) {
            ("==" | "!=" | "in", Some(set)) => {
                let key = (set, left.to_string());
                if !self.tests.contains_key(&key) {
                    let test = self.among(left, elements.iter().collect(), Some(set));
                    if let Test::Address(_, addresses) = &test {
                        self.address_sets.push((addresses.clone(), set.to_owned()));
                    }
                    self.tests.insert(key.clone(), test);
                }
                self.tests[&key].clone()
            }
            ("==" | "!=" | "in", None) if !is_list => self.among(left, elements.iter().collect(), None),
            _ => compared(left, operator, right).unwrap_or_else(|| unknown(left)),
        };
        Ok(required(left, holds.negated_if(operator == "!=")))
    }

    /// Returns each distinct value of a map, with a test that matches the keys for that value.
    pub(super) fn map(
        &mut self,
        body: &'j Value,
        missing: &mut Vec<String>,
    ) -> Result<Vec<(Test, &'j Value)>, String> {
        let (left, (pairs, set)) = (&body["key"], self.elements(&body["data"], missing)?);
        let mut by_value: BTreeMap<String, (Vec<&Value>, &Value)> = BTreeMap::new();
        let mut default = None;
        for pair in pairs {
            let Some([key, value]) = pair.as_array().map(Vec::as_slice) else {
                return Err("a map element is not a key-value pair".to_owned());
            };
            match plain(key) == "*" {
                true => default = Some(value),
                false => by_value.entry(value.to_string()).or_insert((Vec::new(), value)).0.push(key),
            }
        }
        let mut tests: Vec<_> =
            by_value.into_values().map(|(keys, value)| (self.among(left, keys, set), value)).collect();
        let others = default
            .map(|value| (Test::any(tests.iter().map(|(test, _)| test.clone())).negated_if(true), value));
        tests.extend(others);
        if has_unknown_key(left) {
            return Ok(tests.into_iter().map(|(_, value)| (unknown(left), value)).collect());
        }
        Ok(tests.into_iter().map(|(test, value)| (required(left, test), value)).collect())
    }

    /// Returns the elements of the right operand, and the set's name if the operand is a named set.
    fn elements(
        &self,
        right: &'j Value,
        missing: &mut Vec<String>,
    ) -> Result<(&'j [Value], Option<&'j str>), String> {
        let list = |value: &'j Value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        let Some(name) = text(right).strip_prefix('@') else {
            return Ok((list(right.get("set").unwrap_or(right)), None));
        };
        let set = self
            .find("set", name)
            .or(self.find("map", name))
            .ok_or_else(|| format!("set {name} is missing from the `nft -j` output"))?;
        let flags = set["flags"].to_string();
        if self.filled.contains(name) || flags.contains("timeout") || flags.contains("dynamic") {
            missing.push(format!(
                "set {name} is dynamic, but the import is a one-time copy; later changes to the set do not \
                 reach the policy"
            ));
        }
        Ok((set.get("elem").map_or(&[][..], list), Some(name)))
    }

    /// Returns a test for whether the left operand is one of `elements`. For dynamic and expiring elements,
    /// the test's result is unknown instead of true.
    fn among(&self, left: &Value, elements: Vec<&Value>, set: Option<&str>) -> Test {
        let is_filled = set.is_some_and(|set| self.filled.contains(set));
        let (passing, lasting): (Vec<_>, Vec<_>) =
            elements.into_iter().partition(|element| is_filled || is_conditional(element));
        if passing.is_empty() {
            return one_of(left, &lasting);
        }
        let doubt = Test::Unknown(
            format!(
                "set {} has elements that are dynamic or can expire, so the import cannot tell which \
                traffic the set matches",
                set.unwrap_or("(anonymous)")
            )
            .into(),
        );
        Test::any([one_of(left, &lasting), Test::All(vec![one_of(left, &passing), doubt])])
    }
}

/// Returns the value of a JSON string, or an empty string for any other type.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the key and value of a single-key object, which is how nft encodes statements and expressions.
pub(super) fn kind(value: &Value) -> (&str, &Value) {
    value.as_object().and_then(|object| object.iter().next()).map_or(("", value), |(key, body)| (key, body))
}

pub(super) fn address_range(value: &Value) -> Option<(u128, u128)> {
    match kind(value) {
        ("prefix", prefix) => numbers::prefix(&format!("{}/{}", text(&prefix["addr"]), prefix["len"])),
        _ => range(value, &|address| Some(numbers::of_address(text(address).parse().ok()?))),
    }
}

pub(super) fn port_range(value: &Value) -> Option<(u128, u128)> {
    range(value, &|port| port.as_u64().map(u128::from).filter(|port| *port <= PORT_MAX))
}

fn range(value: &Value, read: &dyn Fn(&Value) -> Option<u128>) -> Option<(u128, u128)> {
    match value.get("range") {
        Some(ends) => Some((read(&ends[0])?, read(&ends[1])?)),
        None => read(value).map(|number| (number, number)),
    }
}

/// Parses a byte value given as a number or a name.
fn byte(value: &Value, named: &dyn Fn(&str) -> Option<u128>) -> Option<u128> {
    value.as_u64().filter(|number| *number < 256).map(u128::from).or_else(|| named(value.as_str()?))
}

/// Returns the value of a set element, without its comment, counter or timeout.
fn plain(element: &Value) -> &Value {
    element.get("elem").map_or(element, |element| &element["val"])
}

/// Returns true if a set element does not always match: it expires, or has a statement such as a quota.
fn is_conditional(element: &Value) -> bool {
    has_other_key(&element["elem"], &["val", "comment", "counter", "timeout", "last"])
}

/// Returns true if an expression has a key that may change its meaning, such as `tunnel` for an inner header.
fn has_unknown_key(expression: &Value) -> bool {
    match kind(expression) {
        ("payload", body) => has_other_key(body, &["protocol", "field"]),
        ("meta" | "ct", body) => has_other_key(body, &["key", "dir"]),
        (_, body) => body.as_array().is_some_and(|operands| operands.iter().any(has_unknown_key)),
    }
}

fn has_other_key(object: &Value, known: &[&str]) -> bool {
    object.as_object().is_some_and(|object| object.keys().any(|key| !known.contains(&key.as_str())))
}

fn unknown(left: &Value) -> Test {
    let words = left.to_string().replace(|c: char| "{}[]\":,".contains(c), " ");
    let words =
        words.split_whitespace().filter(|word| !matches!(*word, "key" | "payload" | "protocol" | "field"));
    Test::unknown(&words.collect::<Vec<_>>().join(" "))
}

fn family(name: &str) -> Option<IpFamily> {
    match name {
        "ip" | "ipv4" => Some(IpFamily::V4),
        "ip6" | "ipv6" => Some(IpFamily::V6),
        _ => None,
    }
}

fn field(left: &Value) -> Option<Field> {
    let (name, body) = kind(left);
    let end = |word: &str| if word.starts_with(['s', 'i']) { End::Source } else { End::Destination };
    let (header, word) =
        (text(&body["protocol"]), text(&body[if name == "payload" { "field" } else { "key" }]));
    let is_original = body["dir"] == "original";
    Some(match (name, header, word) {
        ("meta", _, "iifname" | "oifname" | "iif" | "oif") => Field::Interface(end(word)),
        ("meta", _, "l4proto")
        | ("payload", "ip", "protocol")
        | ("payload", "ip6", "nexthdr")
        | ("ct", _, "protocol") => Field::Protocol,
        ("meta", _, "nfproto" | "protocol") => Field::Family,
        ("meta", _, "pkttype") => Field::PacketType,
        ("payload", _, "saddr" | "daddr") => Field::Address(end(word), family(header)?),
        ("payload", "tcp" | "udp" | "sctp" | "dccp" | "udplite" | "th", "sport" | "dport") => {
            Field::Port(end(word))
        }
        ("payload", "icmp", "type") => Field::IcmpType(ICMP),
        ("payload", "icmpv6", "type") => Field::IcmpType(ICMPV6),
        ("payload", "icmp" | "icmpv6", "code") => Field::IcmpCode,
        ("ct", _, "ip daddr" | "ip6 daddr") if is_original => {
            Field::OriginalAddress(family(word.split(' ').next()?)?)
        }
        ("ct", _, "proto-dst") if is_original => Field::OriginalPort,
        ("ct", _, "direction") => Field::Direction,
        ("fib", ..) if body["result"] == "type" => match body["flags"].as_array()?.as_slice() {
            [flag] => Field::AddressType(end(text(flag))),
            _ => return None,
        },
        _ => return None,
    })
}

/// Adds the implicit protocol dependencies of the left operand to `test`. A packet without the required
/// headers never matches, even if the test is negated.
fn required(left: &Value, test: Test) -> Test {
    let mut tests = Vec::new();
    for part in left["concat"].as_array().map_or(std::slice::from_ref(left), Vec::as_slice) {
        let part = part.get("&").map_or(part, |masked| &masked[0]);
        let header = text(&part["payload"]["protocol"]);
        let of_family = match (header, field(part)) {
            ("icmp", _) => Some(IpFamily::V4),
            ("icmpv6", _) => Some(IpFamily::V6),
            (_, Some(Field::OriginalAddress(family))) => Some(family),
            _ => family(header),
        };
        tests.extend(of_family.map(Test::Family));
        tests.extend(numbers::protocol(header).map(Test::protocol));
    }
    tests.push(test);
    Test::All(tests)
}

/// Returns a test for whether the left operand equals one of `elements`.
fn one_of(left: &Value, elements: &[&Value]) -> Test {
    let values = || elements.iter().map(|element| plain(element));
    if values().any(|value| value == "*") {
        return Test::Is(true);
    }
    if let Some(parts) = left["concat"].as_array() {
        return Test::any(values().map(|value| match value["concat"].as_array() {
            Some(values) if values.len() == parts.len() => {
                Test::All(parts.iter().zip(values).map(|(part, value)| one_of(part, &[value])).collect())
            }
            _ => unknown(left),
        }));
    }
    let Some(field) = field(left) else {
        return flags(left, "==", elements).unwrap_or_else(|| unknown(left));
    };
    let ranges =
        |read: &dyn Fn(&Value) -> Option<(u128, u128)>| values().map(read).collect::<Option<Ranges>>();
    let addresses = |family: IpFamily| Some(ranges(&address_range)?.and(&family.addresses()));
    let bytes = |named: &dyn Fn(&str) -> Option<u128>| ranges(&|value| range(value, &|end| byte(end, named)));
    let each = |read: &dyn Fn(&str) -> Option<Test>| {
        values().map(|value| read(value.as_str()?)).collect::<Option<Vec<_>>>().map(Test::any)
    };
    let test = match field {
        Field::Interface(end) => Some(Test::any(values().map(|value| match text(value) {
            name if name.is_empty() || name.contains('\\') => Test::Unknown(HIDDEN_NAME.into()),
            name => Test::Interface(end, name.to_owned()),
        }))),
        Field::Address(end, family) => addresses(family).map(|addresses| Test::Address(end, addresses)),
        Field::OriginalAddress(family) => addresses(family).map(Test::OriginalAddress),
        Field::Port(end) => ranges(&port_range).map(|ports| Test::Port(end, ports)),
        Field::OriginalPort => ranges(&port_range).map(Test::OriginalPort),
        Field::Protocol => bytes(&numbers::protocol).map(Test::Protocol),
        Field::IcmpType(protocol) => {
            bytes(&|name| numbers::icmp_type(protocol, name)).map(|types| Test::IcmpType(protocol, types))
        }
        // ICMP queries have code 0, which nft prints as `net-unreachable` (ICMP) or `no-route` (ICMPv6),
        // after the error code with that number.
        Field::IcmpCode => bytes(&|name| Some(u128::from(!matches!(name, "net-unreachable" | "no-route"))))
            .map(|codes| Test::Is(codes.contains(0))),
        Field::Family => each(&|name| Some(family(name).map_or(Test::Is(false), Test::Family))),
        Field::Direction => each(&|name| Some(Test::Reply.negated_if(name != "reply"))),
        Field::AddressType(end) => each(&|name| Some(Test::address_type(end, name))),
        Field::PacketType => each(&|name| Some(Test::Is(matches!(name, "host" | "unicast")))),
    };
    test.unwrap_or_else(|| unknown(left))
}

/// Converts a port comparison with `<`, `<=`, `>` or `>=`. Returns `None` for any other comparison.
fn compared(left: &Value, operator: &str, right: &Value) -> Option<Test> {
    let (Field::Port(end), (port, _)) = (field(left)?, port_range(right)?) else { return None };
    let ports = match operator {
        "<" => Ranges::span(0, port).without(&Ranges::of([port])),
        "<=" => Ranges::span(0, port),
        ">" => Ranges::span(port + 1, PORT_MAX),
        ">=" => Ranges::span(port, PORT_MAX),
        _ => return None,
    };
    Some(Test::Port(end, ports))
}

/// Converts a comparison of the bitmask fields `ct state`, `ct status` or `tcp flags`. Returns `None` for
/// other fields or unsupported bits.
fn flags(left: &Value, operator: &str, elements: &[&Value]) -> Option<Test> {
    let (field, mask) = left.get("&").map_or((left, None), |masked| (&masked[0], Some(&masked[1])));
    let is_tcp = field["payload"]["protocol"] == "tcp" && field["payload"]["field"] == "flags";
    let key = if is_tcp { "flags" } else { text(&field["ct"]["key"]) };
    let named: fn(&str) -> Option<u128> = match key {
        "flags" => numbers::tcp_flag,
        "state" => |name| CT_STATES.iter().find(|(known, _)| *known == name).map(|(_, bit)| *bit),
        "status" => |name| (name == "dnat").then_some(CT_DNAT),
        _ => return None,
    };
    let mask = mask.map_or(Some(u128::MAX), |mask| bits(mask, named))?;
    let values = elements.iter().map(|element| bits(plain(element), named)).collect::<Option<Vec<_>>>()?;
    let is_equality = matches!(operator, "==" | "!=");
    if !is_equality && !matches!(operator, "in" | "!") {
        return None;
    }
    let holds = |has: u128| {
        let fits = |value: &u128| if is_equality { has & mask == *value } else { has & mask & value != 0 };
        values.iter().any(fits) != matches!(operator, "!=" | "!")
    };
    Some(match key {
        "flags" => Test::All(vec![Test::protocol(TCP), Test::TcpFlags(SEGMENTS.map(holds))]),
        "state" => Test::State { new: holds(8), established: holds(2) },
        // Give up if the result could depend on status bits other than `dnat`.
        _ if is_equality && mask != CT_DNAT || !is_equality && values != [CT_DNAT] => return None,
        _ if holds(CT_DNAT) == holds(0) => Test::Is(holds(0)),
        _ => Test::Dnat.negated_if(holds(0)),
    })
}

/// Parses a bitmask given as a name, a number, a list, or values joined by `|`.
fn bits(value: &Value, named: fn(&str) -> Option<u128>) -> Option<u128> {
    match value.get("|").unwrap_or(value).as_array() {
        Some(parts) => parts.iter().try_fold(0, |all, part| Some(all | bits(part, named)?)),
        None => byte(value, &named),
    }
}
