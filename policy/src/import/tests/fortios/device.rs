//! Helpers that build small FortiOS configurations and evaluate flows against the imported policy.

use super::*;
use tidegate_rules::NatAddress;
use tidegate_rules::addr::Tuple;

pub(super) const UDP: u8 = 17;
pub(super) const CLIENT: &str = "198.51.100.9";
pub(super) const ADMIN: &str = "198.51.100.7";
pub(super) const HOST: &str = "10.0.1.5";

/// Builds a `config` table. Each entry is a name followed by its settings, separated by `; `.
pub(super) fn table(path: &str, entries: &[&str]) -> String {
    let entry = |entry: &&str| format!("    edit {}\n    next\n", entry.replace("; ", "\n        set "));
    format!("config {path}\n{}end\n", entries.iter().map(entry).collect::<String>())
}

/// Builds a policy table. Each entry is `FROM TO SOURCE DESTINATION SERVICE`, followed by further settings.
/// Lists are comma-separated, and `-` omits a field.
pub(super) fn policies(all: &[&str]) -> String {
    let entry = |(policy, id): (&&str, u32)| {
        let (lists, more) = policy.split_at(policy.find(';').unwrap_or(policy.len()));
        let keys = ["srcintf", "dstintf", "srcaddr", "dstaddr", "service"].iter();
        let set = |(key, list): (&&str, &str)| format!("; {key} \"{}\"", list.replace(',', "\" \""));
        let lists: String = keys.zip(lists.split(' ')).filter(|(_, list)| *list != "-").map(set).collect();
        format!("{id}{lists}; schedule \"always\"{}", more.replace("; accept", "; action accept"))
    };
    let all: Vec<String> = all.iter().zip(1..).map(entry).collect();
    table("firewall policy", &all.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Builds a configuration with three interfaces and a few addresses, followed by `rest`.
pub(super) fn device(rest: &[String]) -> String {
    let interfaces =
        ["wan; ip 192.0.2.1 255.255.255.0", "lan; ip 10.0.1.1 255.255.255.0", "dmz; ip 10.0.2.1/24"];
    let addresses = [
        "admin; subnet 198.51.100.7 255.255.255.255",
        "staff; subnet 10.0.1.0 255.255.255.128",
        "server; subnet 10.0.2.10 255.255.255.255",
        "site; type fqdn; fqdn \"example.com\"",
    ];
    let head = "#config-version=FGVM64-7.0.12-FW-build0001-240101:opmode=0:vdom=0:user=admin\n";
    format!(
        "{head}{}{}{}",
        table("system interface", &interfaces),
        table("firewall address", &addresses),
        rest.concat()
    )
}

/// An imported policy that has been validated and compiled.
pub(super) struct Firewall {
    pub(super) imported: Imported,
    it: Fixture,
}

impl Firewall {
    pub(super) fn of(rest: &[String]) -> Self {
        Self::new(&device(rest), &Options::default())
    }

    pub(super) fn new(text: &str, options: &Options) -> Self {
        let imported =
            import(Vendor::FortiOs, text, options).unwrap_or_else(|refusal| panic!("{refusal:?}\n{text}"));
        Firewall { it: Fixture::new(&imported.policy), imported }
    }

    /// Returns the flow's tuple after destination NAT, or `None` if the flow is denied. `to` is the zone of
    /// the real destination.
    pub(super) fn arrives(&self, (from, to): (&str, &str), flow: Tuple) -> Option<Tuple> {
        let (from, to) = (self.it.zone(from), self.it.zone(to));
        let real =
            self.it.policy.nat().and_then(|nat| nat.destination(from, &flow, false)).map(|real| real.tuple);
        let judgement = self.it.policy.evaluate_dnat(from, to, &real.unwrap_or(flow), real.is_some());
        (judgement.action == Action::Permit).then_some(real.unwrap_or(flow))
    }

    /// Evaluates a TCP flow written as `FROM TO SOURCE DESTINATION PORT`. Returns the `address:port` that it
    /// reaches, or `None` if it is denied.
    pub(super) fn reaches(&self, flow: &str) -> Option<String> {
        let (zones, flow) = parse(flow);
        self.arrives(zones, flow).map(|real| format!("{}:{}", real.dst, real.dst_port))
    }

    #[track_caller]
    pub(super) fn assert(&self, open: &[&str], closed: &[&str]) {
        for (flow, is_open) in
            open.iter().map(|flow| (flow, true)).chain(closed.iter().map(|flow| (flow, false)))
        {
            assert_eq!(self.reaches(flow).is_some(), is_open, "{flow}\n{}", self.imported.policy);
        }
    }

    /// Returns the flow's source NAT choice: `keep`, `group`, `interface`, or the first address of its pool.
    pub(super) fn leaves(&self, flow: &str) -> String {
        let ((from, to), flow) = parse(flow);
        let Some(nat) = self.it.policy.nat() else { return "keep".to_owned() };
        match nat.source(self.it.zone(from), self.it.zone(to), &flow) {
            NatAddress::Pool(pool) => nat.pool(pool).unwrap().address(0).to_string(),
            other => format!("{other:?}").to_lowercase(),
        }
    }

    #[track_caller]
    pub(super) fn names(&self, effect: Effect, reason: &str) {
        let all = &self.imported.findings;
        assert!(all.iter().any(|f| f.effect == effect && f.reason.contains(reason)), "{reason}: {all:#?}");
    }

    #[track_caller]
    pub(super) fn is_exact(&self) {
        assert!(self.imported.is_complete(), "{:#?}", self.imported.findings);
    }
}

fn parse(flow: &str) -> ((&str, &str), Tuple) {
    let [from, to, source, destination, port] = flow.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{flow}")
    };
    let address = |name| match name {
        "client" => CLIENT,
        "admin" => ADMIN,
        "host" => HOST,
        other => other,
    };
    ((from, to), tuple(address(source), address(destination), TCP, 40_000, port.parse().unwrap()))
}
