//! Tests for `[[virtual_service]]`.

use super::gateway::errors;
use crate::check;
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::names::NameRegistry;

const SERVICE: &str = "[[group]]\nid = 1\naddresses.lan = ['10.1.0.1', 'fd00::1', 'fe80::1']
[[virtual_service]]\nname = 'names'\naddress = ['10.1.0.1', 'fd00::1']\napplication = 'dns'\n";

fn forward_all_ports(name: &str, to: &str) -> String {
    format!(
        "[[destination_nat]]\nname = '{name}'\ndestination = '10.1.0.1'\nprotocol = 'udp'\naddress = '{to}'\n"
    )
}

fn redirect_all_ports(name: &str, to: &str) -> String {
    forward_all_ports(name, to).replacen("10.1.0.1", "any", 1)
}

#[test]
fn each_address_gets_each_port() {
    let file = check(&format!("{SERVICE}port = 5353"), "p").parsed_policy.unwrap();
    let ports: Vec<_> =
        file.virtual_services.iter().map(|(at, it)| (at.protocol, at.port, it.local_port)).collect();
    assert_eq!(ports, [(6, 53, 5353), (17, 53, 5353)].repeat(2));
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
        (
            [SERVICE, &redirect_all_ports("a", "10.2.0.1"), &forward_all_ports("b", "10.2.0.1")].concat(),
            "destination_nat `b` uses it",
        ),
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
fn service_takes_precedence_over_a_redirect() {
    let file = check(&[SERVICE, &redirect_all_ports("a", "10.2.0.1")].concat(), "p").parsed_policy.unwrap();
    let mut names = NameRegistry::default();
    let policy = tidegate_rules::compile(&file, 1, &mut names).unwrap();
    let zone = names.intern_zone("lan").unwrap();
    for (host, dst_port, is_redirected) in [(1, 53, false), (1, 54, true), (2, 53, true)] {
        let [src, dst] = [9, host].map(|it| Addr::from_v4([10, 1, 0, it]));
        let flow = Tuple { src, dst, src_port: 4000, dst_port, protocol: 17 };
        let translated = policy.nat_rules().unwrap().translate_destination(zone, &flow, false);
        assert_eq!(translated.is_some(), is_redirected, "{flow:?}");
    }
}

#[test]
fn only_a_redirect_that_covers_the_service_needs_the_new_format() {
    let redirect = redirect_all_ports("b", "10.2.0.1");
    for (nat, is_new) in [
        (redirect.clone(), true),
        (redirect_all_ports("a", "keep") + "source = '10.2.0.1'\n" + &redirect, true),
        (forward_all_ports("a", "keep") + &redirect, false),
        (redirect_all_ports("a", "keep") + &forward_all_ports("b", "10.2.0.1"), false),
        (redirect + "destination_port = 123\n", false),
    ] {
        let file = check(&[SERVICE, &nat].concat(), "p").parsed_policy.unwrap();
        let format = file.key_needing_newest_format.map(|key| key.min_cluster_format);
        assert_eq!(format, is_new.then_some(crate::keys::NEW_KEYS_FORMAT), "{nat}");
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
