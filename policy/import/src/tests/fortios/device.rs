//! Helpers that build small FortiOS configurations and evaluate flows against the imported policy.

use super::*;
use tidegate_rules::SourceNatAddress;
use tidegate_rules::addr::Tuple;

pub(crate) const UDP: u8 = 17;
pub(super) const CLIENT_IP: &str = "198.51.100.9";
pub(super) const ADMIN_IP: &str = "198.51.100.7";
pub(super) const LAN_HOST_IP: &str = "10.0.1.5";

/// Builds a `config` table. Each entry is a name followed by its settings, separated by `; `.
pub(crate) fn config_table(path: &str, entries: &[&str]) -> String {
    let entry = |entry: &&str| format!("    edit {}\n    next\n", entry.replace("; ", "\n        set "));
    format!("config {path}\n{}end\n", entries.iter().map(entry).collect::<String>())
}

/// Builds a policy table. Each entry is `FROM TO SOURCE DESTINATION SERVICE`, followed by further settings.
/// Lists are comma-separated, and `-` omits a field.
pub(crate) fn policy_table(entries: &[&str]) -> String {
    let entry = |(policy, id): (&&str, u32)| {
        let (lists, settings) = policy.split_at(policy.find(';').unwrap_or(policy.len()));
        let keys = ["srcintf", "dstintf", "srcaddr", "dstaddr", "service"].iter();
        let set = |(key, list): (&&str, &str)| format!("; {key} \"{}\"", list.replace(',', "\" \""));
        let lists: String = keys.zip(lists.split(' ')).filter(|(_, list)| *list != "-").map(set).collect();
        format!("{id}{lists}; schedule \"always\"{}", settings.replace("; accept", "; action accept"))
    };
    let entries: Vec<String> = entries.iter().zip(1..).map(entry).collect();
    config_table("firewall policy", &entries.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Builds a configuration with three interfaces and a few addresses, followed by `extra_tables`.
pub(super) fn device_config(extra_tables: &[String]) -> String {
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
        config_table("system interface", &interfaces),
        config_table("firewall address", &addresses),
        extra_tables.concat()
    )
}

/// An imported policy that has been validated and compiled.
pub(super) struct ImportedFirewall {
    pub(super) imported: ImportResult,
    fixture: Fixture,
}

impl ImportedFirewall {
    pub(super) fn from_tables(extra_tables: &[String]) -> Self {
        Self::new(&device_config(extra_tables), &ImportOptions::default())
    }

    pub(super) fn new(text: &str, options: &ImportOptions) -> Self {
        let imported =
            import(Vendor::FortiOs, text, options).unwrap_or_else(|error| panic!("{error:?}\n{text}"));
        ImportedFirewall { fixture: Fixture::new(&imported.policy), imported }
    }

    /// Returns the flow's tuple after destination NAT, or `None` if the flow is denied. `to` is the zone of
    /// the real destination.
    pub(super) fn evaluate_flow(&self, (from, to): (&str, &str), flow: Tuple) -> Option<Tuple> {
        let (from, to) = (self.fixture.zone(from), self.fixture.zone(to));
        let translated = self
            .fixture
            .policy
            .nat_rules()
            .and_then(|nat| nat.translate_destination(from, &flow, false))
            .map(|translated| translated.tuple);
        let decision = self.fixture.policy.evaluate_with_dnat_flag(
            from,
            to,
            &translated.unwrap_or(flow),
            translated.is_some(),
        );
        (decision.action == Action::Permit).then_some(translated.unwrap_or(flow))
    }

    /// Evaluates a TCP flow written as `FROM TO SOURCE DESTINATION PORT`. Returns the `address:port` that it
    /// reaches, or `None` if it is denied.
    pub(super) fn final_destination(&self, flow: &str) -> Option<String> {
        let (zones, flow) = parse_flow(flow);
        self.evaluate_flow(zones, flow)
            .map(|translated| format!("{}:{}", translated.dst, translated.dst_port))
    }

    #[track_caller]
    pub(super) fn assert_flows(&self, permitted: &[&str], denied: &[&str]) {
        for (flow, is_permitted) in
            permitted.iter().map(|flow| (flow, true)).chain(denied.iter().map(|flow| (flow, false)))
        {
            assert_eq!(
                self.final_destination(flow).is_some(),
                is_permitted,
                "{flow}\n{}",
                self.imported.policy
            );
        }
    }

    /// Returns the flow's source NAT choice: `keep`, `group`, `interface`, or the first address of its pool.
    pub(super) fn source_nat_address(&self, flow: &str) -> String {
        let ((from, to), flow) = parse_flow(flow);
        let Some(nat) = self.fixture.policy.nat_rules() else { return "keep".to_owned() };
        match nat.source_nat_address(self.fixture.zone(from), self.fixture.zone(to), &flow) {
            SourceNatAddress::Pool(pool) => nat.pool(pool).unwrap().address(0).to_string(),
            other => format!("{other:?}").to_lowercase(),
        }
    }

    #[track_caller]
    pub(super) fn assert_finding(&self, effect: TrafficEffect, reason: &str) {
        let findings = &self.imported.findings;
        assert!(
            findings.iter().any(|f| f.effect == effect && f.reason.contains(reason)),
            "{reason}: {findings:#?}"
        );
    }

    #[track_caller]
    pub(super) fn assert_complete(&self) {
        assert!(self.imported.has_no_traffic_differences(), "{:#?}", self.imported.findings);
    }
}

fn parse_flow(flow: &str) -> ((&str, &str), Tuple) {
    let [from, to, source, destination, port] = flow.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{flow}")
    };
    let address = |name| match name {
        "client" => CLIENT_IP,
        "admin" => ADMIN_IP,
        "host" => LAN_HOST_IP,
        other => other,
    };
    ((from, to), tuple(address(source), address(destination), TCP, 40_000, port.parse().unwrap()))
}
