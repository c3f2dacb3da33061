//! Generates the script that restores the zones' `services` and the forward chain at boot, before any interface
//! is configured.
//!
//! The script contains no blocked addresses, because nothing would expire them. It refers to interfaces by
//! name or by address, and never by index, so it loads while the interfaces do not exist.

use super::table::{self, NftTableInputs, PROCESS_OWNED_TABLE, ZoneChains};
use ipnet::IpNet;
use std::net::IpAddr;

/// Matches a packet whose destination address is configured on the interface on which the packet arrived.
const TO_INGRESS_INTERFACE: &str = "fib daddr . iif type local";

/// A `[[port]]` that is selected by `address` or `prefix`. Its interface may have another name after a reboot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct AddressSelectedPort {
    /// The port's position in [`NftTableInputs::ports`].
    pub(super) index: usize,
    pub(super) selector: IpNet,
    /// The addresses that its interface had last, without link-local ones.
    pub(super) addresses: Vec<IpAddr>,
}

/// Returns the script. `host_chains` is the result of [`build_host_chains`]. If the next kernel lacks `nft_socket`,
/// tidegate-services.service cuts `nat_guard` out by its first and last line, and deletes the `socket wildcard` rule.
pub(super) fn build_script(
    inputs: &NftTableInputs,
    nat_guard: Option<&str>,
    host_chains: Option<&str>,
) -> String {
    let rules: String = table::build_stateless_chains(inputs)
        + nat_guard.unwrap_or_default()
        + host_chains.unwrap_or_default();
    // The script is one transaction. `create` makes it fail as a whole while a daemon owns its table.
    format!(
        "# Written by the Tidegate daemon, and loaded at boot by tidegate-services.service. Do not edit.\n\
         create table inet {PROCESS_OWNED_TABLE}\ndelete table inet {PROCESS_OWNED_TABLE}\n{}",
        table::persistent_nft_table_script(&rules)
    )
}

/// Returns the chains for the node's own traffic, or `None` if all ports permit everything.
pub(super) fn build_host_chains(
    inputs: &NftTableInputs,
    address_selected_ports: &[AddressSelectedPort],
) -> Option<String> {
    let chains: ZoneChains = table::build_zone_chains(inputs);
    if chains.chain_by_port.iter().all(Option::is_none) {
        return None;
    }
    let verdict = |index: usize| {
        chains.chain_by_port[index].as_ref().map_or_else(|| "accept".to_owned(), |it| format!("goto {it}"))
    };
    let mut input: String = "  iifname \"lo\" accept\n".to_owned();
    for (index, port) in inputs.ports.iter().enumerate() {
        if address_selected_ports.iter().all(|it| it.index != index) {
            input.extend(
                port.interfaces.iter().map(|interface| format!("  {interface} {}\n", verdict(index))),
            );
        }
    }
    for port in address_selected_ports {
        let addresses = port.addresses.iter().copied().map(IpNet::from);
        let destinations: Vec<IpNet> = addresses.chain([port.selector]).collect();
        for (family, prefixes) in table::aggregate_by_family(&destinations) {
            let set: String = table::format_nft_set(prefixes);
            input.push_str(&format!(
                "  {family} daddr {set} {TO_INGRESS_INTERFACE} {}\n",
                verdict(port.index)
            ));
        }
    }
    // All other packets are matched by the interface's last name. If that interface has an address that the
    // rules above do not know, the name has passed to another interface, which must not get this zone's rules.
    for port in address_selected_ports {
        let Some(interface) = inputs.ports[port.index].interfaces.first() else { continue };
        let family: &str = match port.selector {
            IpNet::V4(_) => "meta nfproto ipv4",
            IpNet::V6(_) => "ip6 daddr != fe80::/10",
        };
        input.push_str(&format!("  {interface} {family} {TO_INGRESS_INTERFACE} accept\n"));
        input.push_str(&format!("  {interface} {}\n", verdict(port.index)));
    }
    Some(format!("{}{}{input} }}\n", chains.text, table::input_chain_header("input")))
}

#[cfg(test)]
mod tests {
    use super::*;

    use table::tests::{inputs, port};

    fn script(services: &str, ports: &[AddressSelectedPort]) -> String {
        let blocked_prefixes = vec!["192.0.2.7/32".parse().unwrap()];
        let inputs = NftTableInputs { blocked_prefixes, ..inputs(vec![port("eth0", services)]) };
        build_script(&inputs, None, build_host_chains(&inputs, ports).as_deref())
    }

    /// Runs the boot unit's command with an `nft` that lacks `nft_socket`. Fails if the other rules do not load.
    #[test]
    fn boot_unit_falls_back_to_the_rules_that_match_no_socket() {
        let text = "[[zone]]\nname = \"wan\"\nservices = []\n[[source_nat]]\nname = \"n\"\nto = \"wan\"\naddress = \"interface\"";
        let file = tidegate_config::policy::check_committed_policy("p", text).1.unwrap();
        let policy = tidegate_rules::compile(&file, 1, &mut Default::default()).unwrap();
        let inputs = inputs(vec![port("eth0", "[]")]);
        let (guard, host) = (table::build_nat_guard_chain(&policy, &inputs), build_host_chains(&inputs, &[]));
        let [with_guard, without] =
            [guard.as_deref(), None].map(|it| build_script(&inputs, it, host.as_deref()));
        assert!(with_guard.contains("nat_guard") && without.contains(" socket "));
        let without: String = without.split_inclusive('\n').filter(|it| !it.contains(" socket ")).collect();
        let directory = crate::fake::create_temp_dir("boot");
        let rules = directory.path().join("services.nft");
        std::fs::write(&rules, with_guard).unwrap();
        let unit = include_str!("../../../../deploy/systemd/tidegate-services.service");
        for key in ["ExecStart=", "ExecReload="] {
            let command = unit.lines().find(|it| it.starts_with(key)).unwrap().split('\'').nth(1).unwrap();
            let nft =
                r#"nft() { text=$(cat "$2"); case $text in *" socket "*) return 1;; esac; echo "$text"; }; "#;
            let mut shell = std::process::Command::new("sh");
            shell.arg("-c").arg(nft.to_owned() + &command.replace("$$", "$")).env("RULES", &rules);
            assert_eq!(String::from_utf8(shell.output().unwrap().stdout).unwrap(), without);
        }
    }

    fn wan_port(addresses: &[&str]) -> AddressSelectedPort {
        AddressSelectedPort {
            index: 0,
            selector: "203.0.113.0/24".parse().unwrap(),
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        }
    }

    /// Fails if a block outlives a reboot, if members are refused, or if the script can replace the table of
    /// a running daemon.
    #[test]
    fn script_has_services_and_members_but_no_blocks() {
        let text = script("['ssh']", &[]);
        for expected in [
            "\ncreate table inet tidegate_running\n",
            "tcp dport 22 accept",
            "ip saddr { 10.9.0.2/32 } udp dport { 7400, 7401 } accept",
            "iifname \"eth0\" goto zone_0",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("192.0.2.7") && !text.contains("iif "), "{text}");
    }

    /// Fails if a node that permits everything boots without the forward chain, or with connection tracking.
    #[test]
    fn forward_chain_needs_no_services() {
        let text = script("['any']", &[]);
        assert!(text.contains("hook forward") && text.contains("elements = { \"eth0\""), "{text}");
        assert!(!text.contains("ct state"), "{text}");
    }

    /// Fails if a port that is selected by address is matched by its name first, which locks the operator
    /// out when interfaces swap names.
    #[test]
    fn address_selected_port_is_matched_by_address_first() {
        let text = script("[]", &[wan_port(&["203.0.113.9", "2001:db8::1"])]);
        let input: Vec<&str> = text.split_once("\"lo\" accept\n").unwrap().1.lines().map(str::trim).collect();
        let expected = [
            "ip daddr { 203.0.113.0/24 } fib daddr . iif type local goto zone_0",
            "ip6 daddr { 2001:db8::1/128 } fib daddr . iif type local goto zone_0",
            "iifname \"eth0\" meta nfproto ipv4 fib daddr . iif type local accept",
            "iifname \"eth0\" goto zone_0",
        ];
        assert_eq!(input[..4], expected);
    }

    /// Fails if a zone is left open because its port had no DHCP lease when the rules were saved.
    #[test]
    fn port_without_interface_keeps_its_rules() {
        let inputs = inputs(vec![table::PortRules { interfaces: Vec::new(), ..port("eth0", "[]") }]);
        let text = build_host_chains(&inputs, &[wan_port(&[])]).unwrap();
        assert!(
            text.contains("ip daddr { 203.0.113.0/24 } fib daddr . iif type local goto zone_0"),
            "{text}"
        );
    }
}
