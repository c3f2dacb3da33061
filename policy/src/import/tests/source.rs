//! A reference model of a Junos configuration. It evaluates policies in order and shares no code with the
//! importer.

/// A stream of random choices. Once it is exhausted, it always picks the first option.
pub(super) struct SourceChoices<'a>(std::slice::Iter<'a, u8>);

impl<'a> SourceChoices<'a> {
    pub(super) fn new(choices: &'a [u8]) -> Self {
        SourceChoices(choices.iter())
    }

    pub(super) fn below(&mut self, n: usize) -> usize {
        usize::from(self.0.next().copied().unwrap_or(0)) % n
    }

    pub(super) fn once_in(&mut self, n: usize) -> bool {
        self.below(n) == n - 1
    }

    pub(super) fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    fn some<T: Copy>(&mut self, of: &[T]) -> Vec<T> {
        (0..1 + self.below(3)).map(|_| self.one(of)).collect()
    }
}

/// A three-valued answer about the original configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SourceAnswer {
    No,
    Unknown,
    Yes,
}
use SourceAnswer::{No, Unknown, Yes};

impl From<bool> for SourceAnswer {
    fn from(yes: bool) -> Self {
        if yes { Yes } else { No }
    }
}

impl std::ops::Not for SourceAnswer {
    type Output = SourceAnswer;

    fn not(self) -> SourceAnswer {
        [Yes, Unknown, No][self as usize]
    }
}

/// The last octet of a host from 10.0.0.0 to 10.0.0.7.
type HostByte = u8;

/// The global address book: name, statement and matching hosts. `None` means that the hosts are unknown.
const ADDRESSES: [(&str, &str, Option<&[HostByte]>); 7] = [
    ("any", "", Some(&[0, 1, 2, 3, 4, 5, 6, 7])),
    ("low", "10.0.0.0/30", Some(&[0, 1, 2, 3])),
    ("one", "10.0.0.1/32", Some(&[1])),
    ("mid", "range-address 10.0.0.2 to 10.0.0.5", Some(&[2, 3, 4, 5])),
    ("site", "dns-name example.com", None),
    ("odd", "wildcard-address 10.0.0.1/255.0.0.255", None),
    ("gone", "", None),
];
/// The address book of zone `b`, which overrides these global names.
const OF_B: [(&str, &str, Option<&[HostByte]>); 1] = [("one", "10.0.0.6/31", Some(&[6, 7]))];
/// The address sets of the global address book.
const SETS: [(&str, &[&str]); 3] =
    [("pair", &["one", "mid"]), ("nest", &["pair", "low"]), ("mixed", &["one", "site"])];

pub(super) const PORTS: [u16; 7] = [22, 23, 135, 1000, 5800, 5900, 9000];
/// An application's name, its statements, the TCP ports that it certainly matches, and those that it may
/// match.
type SourceApplication = (&'static str, &'static [&'static str], &'static [u16], &'static [u16]);
const APPLICATIONS: [SourceApplication; 9] = [
    ("any", &[], &PORTS, &[]),
    ("junos-telnet", &[], &[23], &[]),
    ("junos-ssh", &["inactivity-timeout 600"], &[22], &[]),
    ("own", &["protocol tcp", "destination-port 1000-5800"], &[1000, 5800], &[]),
    (
        "two",
        &[
            "term t1 protocol tcp destination-port 22",
            "term t2 alg ignore protocol tcp destination-port 9000",
        ],
        &[22, 9000],
        &[],
    ),
    ("junos-vnc", &[], &[5800], &[5900]),
    ("junos-ms-rpc-any", &[], &[135], &PORTS),
    ("rpc", &["protocol tcp", "rpc-program-number 7"], &[], &PORTS),
    ("junos-new", &[], &[], &PORTS),
];
const APPLICATION_SET: (&str, &[&str]) = ("tools", &["junos-telnet", "own"]);

const ACTIONS: [&str; 7] = [
    "permit",
    "deny",
    "reject",
    "permit tunnel ipsec-vpn v",
    "permit application-services idp",
    "permit",
    "deny",
];
const CONDITIONS: [&str; 3] = ["scheduler-name s", "match source-identity staff", "match url-category news"];

#[derive(Clone, Debug)]
struct SourcePolicy {
    name: String,
    source: Vec<&'static str>,
    destination: Vec<&'static str>,
    excluded: [bool; 2],
    application: Vec<&'static str>,
    action: &'static str,
    condition: Option<&'static str>,
    is_inactive: bool,
    /// True if the policy is inherited from a configuration group.
    is_inherited: bool,
}

#[derive(Debug)]
pub(super) struct GeneratedSource {
    /// The policies from `a` to `b`, the policies from `b` to `a`, and the global policies.
    contexts: [Vec<SourcePolicy>; 3],
    permits_rest: bool,
}

const CONTEXTS: [&str; 3] = ["from-zone a to-zone b", "from-zone b to-zone a", "global"];

impl GeneratedSource {
    /// Generates a configuration. With `is_plain`, it contains only fully supported constructs.
    pub(super) fn draw(dice: &mut SourceChoices<'_>, is_plain: bool) -> GeneratedSource {
        let known = if is_plain { 4 } else { ADDRESSES.len() };
        let mut addresses = ADDRESSES[..known].iter().map(|a| a.0).collect::<Vec<_>>();
        addresses.extend(SETS[..if is_plain { 2 } else { 3 }].iter().map(|set| set.0));
        let known = if is_plain { 5 } else { APPLICATIONS.len() };
        let mut applications = APPLICATIONS[..known].iter().map(|a| a.0).collect::<Vec<_>>();
        applications.push(APPLICATION_SET.0);
        let actions = &ACTIONS[..if is_plain { 3 } else { ACTIONS.len() }];
        let mut contexts = [const { Vec::new() }; 3];
        for (number, context) in contexts.iter_mut().enumerate() {
            for i in 0..dice.below(5) {
                context.push(SourcePolicy {
                    name: format!("p{number}-{i}"),
                    source: dice.some(&addresses),
                    destination: dice.some(&addresses),
                    excluded: [dice.once_in(6), dice.once_in(6)],
                    application: dice.some(&applications),
                    action: dice.one(actions),
                    condition: (!is_plain && dice.once_in(6)).then(|| dice.one(&CONDITIONS)),
                    is_inactive: dice.once_in(8),
                    is_inherited: dice.once_in(5),
                });
            }
            // Inherited policies come last.
            context.sort_by_key(|policy| policy.is_inherited);
        }
        GeneratedSource { contexts, permits_rest: dice.once_in(3) }
    }

    /// Returns whether the original permits the flow without extra processing such as a VPN or inspection.
    pub(super) fn verdict(&self, from_a: bool, hosts: [HostByte; 2], port: u16) -> SourceAnswer {
        let own = &self.contexts[usize::from(!from_a)];
        let zones = if from_a { [false, true] } else { [true, false] };
        let mut verdict = None;
        for (policy, is_global) in
            own.iter().map(|p| (p, false)).chain(self.contexts[2].iter().map(|p| (p, true)))
        {
            let side = |i: usize, names: &[&str]| {
                let held = names
                    .iter()
                    .map(|name| holds(name, zones[i] && !is_global, hosts[i]))
                    .max()
                    .unwrap_or(No);
                if policy.excluded[i] { !held } else { held }
            };
            let application = policy.application.iter().map(|name| matches(name, port)).max().unwrap_or(No);
            let mut matched = side(0, &policy.source).min(side(1, &policy.destination)).min(application);
            if policy.condition.is_some() {
                matched = matched.min(Unknown);
            }
            if policy.is_inactive || matched == No {
                continue;
            }
            let passes = SourceAnswer::from(policy.action == "permit");
            // If two policies that may match have different actions, the verdict is unknown.
            match (verdict, matched) {
                (Some(before), _) if before != passes => return Unknown,
                (_, Yes) => return passes,
                _ => verdict = Some(passes),
            }
        }
        let rest = SourceAnswer::from(self.permits_rest);
        if verdict.is_none_or(|before| before == rest) { rest } else { Unknown }
    }

    /// Returns all statements as hierarchy paths, each with a flag that is true if the statement is inactive.
    pub(super) fn statements(&self, dice: &mut SourceChoices<'_>) -> Vec<(Vec<String>, bool)> {
        let mut all = Vec::new();
        let mut add = |path: &[&str], is_inactive: bool| {
            all.push((path.iter().map(ToString::to_string).collect::<Vec<_>>(), is_inactive));
        };
        add(&["security", "forwarding-options", "family inet6", "mode flow-based"], false);
        add(&["security", "zones", "security-zone a"], false);
        add(&["security", "zones", "security-zone b"], false);
        for (name, said, _) in ADDRESSES.iter().filter(|a| !a.1.is_empty()) {
            add(&["security", "address-book", "global", &format!("address {name}"), said], false);
        }
        for (name, said, _) in OF_B {
            add(&["security", "address-book", "inner", &format!("address {name}"), said], false);
        }
        add(&["security", "address-book", "inner", "attach", "zone b"], false);
        for (name, members) in SETS {
            for member in members {
                let kind = if *member == "pair" { "address-set" } else { "address" };
                let set = format!("address-set {name}");
                add(&["security", "address-book", "global", &set, &format!("{kind} {member}")], false);
            }
        }
        for (name, said, ..) in APPLICATIONS {
            said.iter().for_each(|said| add(&["applications", &format!("application {name}"), said], false));
        }
        for member in APPLICATION_SET.1 {
            add(
                &[
                    "applications",
                    &format!("application-set {}", APPLICATION_SET.0),
                    &format!("application {member}"),
                ],
                false,
            );
        }
        for (context, policies) in CONTEXTS.iter().zip(&self.contexts) {
            for policy in policies {
                let mut path = if policy.is_inherited { vec!["groups", "g"] } else { vec![] };
                let name = format!("policy {}", policy.name);
                path.extend(["security", "policies", context, &name]);
                let mut say = |more: &[&str]| add(&[&path, more].concat(), false);
                let list = |names: &[&str]| {
                    if names.len() == 1 { names[0].to_owned() } else { format!("[ {} ]", names.join(" ")) }
                };
                say(&["match", &format!("source-address {}", list(&policy.source))]);
                say(&["match", &format!("destination-address {}", list(&policy.destination))]);
                say(&["match", &format!("application {}", list(&policy.application))]);
                for (excluded, field) in
                    policy.excluded.iter().zip(["source-address-excluded", "destination-address-excluded"])
                {
                    if *excluded {
                        say(&["match", field]);
                    }
                }
                match policy.condition.map(|condition| condition.split_once(' ').unwrap()) {
                    Some(("match", field)) => say(&["match", field]),
                    Some((field, value)) => say(&[&format!("{field} {value}")]),
                    None => {}
                }
                if dice.once_in(4) {
                    // The action below overrides this one.
                    say(&["then", dice.one(&["permit", "deny"])]);
                }
                say(&["then", policy.action]);
                if policy.is_inactive {
                    add(&path, true);
                }
            }
        }
        if dice.once_in(3) {
            add(&["groups", "g", "security", "policies", "default-policy", "permit-all"], false);
        }
        add(&["groups", "g", "system", "host-name fw"], false);
        add(&["apply-groups g"], false);
        let rest = if self.permits_rest { "permit-all" } else { "deny-all" };
        add(&["security", "policies", "default-policy", rest], false);
        all
    }
}

/// Returns whether the address or set `name` contains `host`. With `in_b`, zone `b`'s address book takes
/// precedence.
fn holds(name: &str, in_b: bool, host: HostByte) -> SourceAnswer {
    if let Some((_, members)) = SETS.iter().find(|set| set.0 == name) {
        return members.iter().map(|member| holds(member, false, host)).max().unwrap_or(No);
    }
    let books = if in_b { [&OF_B[..], &ADDRESSES] } else { [&[][..], &ADDRESSES] };
    let found = books.into_iter().flatten().find(|address| address.0 == name).unwrap();
    found.2.map_or(Unknown, |hosts| hosts.contains(&host).into())
}

fn matches(name: &str, port: u16) -> SourceAnswer {
    if name == APPLICATION_SET.0 {
        return APPLICATION_SET.1.iter().map(|member| matches(member, port)).max().unwrap_or(No);
    }
    let (.., surely, perhaps) = APPLICATIONS.iter().find(|a| a.0 == name).unwrap();
    if surely.contains(&port) {
        Yes
    } else if perhaps.contains(&port) {
        Unknown
    } else {
        No
    }
}
