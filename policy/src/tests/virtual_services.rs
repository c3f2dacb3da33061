//! Tests for `[[virtual_service]]`.

use super::gateway::errors;
use crate::check;

const SERVICE: &str = "[[group]]\nid = 1\naddresses.lan = ['10.1.0.1', 'fd00::1', 'fe80::1']
[[virtual_service]]\nname = 'names'\naddress = ['10.1.0.1', 'fd00::1']\napplication = 'dns'\n";

fn forward_all_ports(name: &str, to: &str) -> String {
    format!(
        "[[destination_nat]]\nname = '{name}'\ndestination = '10.1.0.1'\nprotocol = 'udp'\naddress = '{to}'\n"
    )
}

#[test]
fn each_address_gets_each_port_at_format_9() {
    let file = check(&format!("{SERVICE}port = 5353"), "p").parsed_policy.unwrap();
    let ports: Vec<_> =
        file.virtual_services.iter().map(|(at, it)| (at.protocol, at.port, it.local_port)).collect();
    assert_eq!(ports, [(6, 53, 5353), (17, 53, 5353)].repeat(2));
    assert_eq!(file.key_needing_newest_format.unwrap().min_cluster_format, 9);
}

#[test]
fn unusable_services_are_refused() {
    let twin = SERVICE[SERVICE.find("[[virtual").unwrap()..].replace("names", "twin");
    let static_nat = "[[static_nat]]\nname = 'a'\nzone = 'any'\noutside = '10.1.0.1'\ninside = '10.2.0.1'";
    let wireguard = "[wireguard]\ngroup = 1\nport = 53\npublic_key = 'k3Jd0Wq7Zr1xY5cVb8nM2aLs6TfHg9PuE4oRi0tNw1A='\n[[zone]]\nname = 'tunnel'";
    for (text, expected) in [
        (SERVICE.replace("'fd00::1']", "'fd00::2']"), "not a routable virtual address"),
        (SERVICE.replace("'fd00::1']", "'fe80::1']"), "not a routable virtual address"),
        (SERVICE.replace("dns", "any"), "cannot be a virtual service"),
        (SERVICE.replace("dns", "ping"), "cannot be a virtual service"),
        (SERVICE.replace("dns", "tcp/1-513"), "more than 1024"),
        (SERVICE.to_owned() + &twin, "virtual_service `names` uses it"),
        (SERVICE.to_owned() + &forward_all_ports("a", "10.2.0.1"), "destination_nat `a` uses it"),
        (SERVICE.to_owned() + static_nat, "static_nat `a` uses it"),
        (SERVICE.to_owned() + wireguard, "the VPN gateway uses it"),
    ] {
        assert!(errors(&text).concat().contains(expected), "{text}: {:?}", errors(&text));
    }
}

#[test]
fn exempted_port_is_free() {
    let exemption = forward_all_ports("a", "keep") + "destination_port = 53\n";
    assert_eq!(errors(&[SERVICE, &exemption, &forward_all_ports("b", "10.2.0.1")].concat()), [""; 0]);
}

#[test]
fn only_the_built_in_dhcp_server_needs_format_9() {
    let own = "[[application]]\nname = 'dhcp-server'\nprotocol = 'udp'\ndestination_port = 67";
    for (application, format) in [("", 9), (own, 4)] {
        let file = check(&format!("[[zone]]\nname = 'lan'\nservices = ['dhcp-server']\n{application}"), "p")
            .parsed_policy;
        assert_eq!(file.unwrap().key_needing_newest_format.unwrap().min_cluster_format, format);
    }
}

#[test]
fn forward_to_a_service_is_only_a_warning() {
    for (server, is_warned) in [("10.1.0.1", true), ("10.1.0.2", false)] {
        let nat = forward_all_ports("a", server).replacen("10.1.0.1", "192.0.2.53", 1);
        let result = check(&format!("{SERVICE}{nat}"), "p");
        assert!(result.parsed_policy.is_some());
        assert_eq!(
            result.warnings.iter().any(|warning| warning.message.contains("virtual_service `names`")),
            is_warned
        );
    }
}
