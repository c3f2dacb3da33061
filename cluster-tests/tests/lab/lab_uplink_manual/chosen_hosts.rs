//! Tests the recipes that send chosen hosts through the second provider. The lab's server is the chosen host.

use std::net::UdpSocket;

use tidegate_lab::lab::Lan;

use super::*;
use crate::common::replication::wait_in_sync;

/// A network that the main table routes to another inside host.
const DMZ_ADDRESSES: [&str; 2] = ["10.83.0.5", "fd83::5"];

struct Office {
    /// An ordinary host, and the one with the DMZ's addresses.
    lan: Lan,
    site: TwoProviders,
}

fn policy_with_table() -> String {
    policy_without_uplinks()
        + &code_block("### Prefer provider 2").replace("targets =", "hold_s = 1\ntargets =")
}

/// Runs the commands that follow `text` on the page.
fn run_commands(site: &TwoProviders, node: u32, text: &str) {
    for line in code_block(text).lines() {
        site.lab.member(node).netns().ip(line.strip_prefix("ip ").unwrap()).unwrap();
    }
}

/// The chosen host's SIP registration: one UDP flow with answered keepalives.
struct Registration {
    telephone: UdpSocket,
    registrar: UdpSocket,
}

impl Registration {
    fn open(site: &TwoProviders) -> Registration {
        let [telephone, registrar] =
            [(site.inside(), site.inside_addresses()[0]), (site.internet(), REMOTE_ADDRESSES[0])]
                .map(|(host, address)| host.run(|| UdpSocket::bind((address, 5060))).unwrap().unwrap());
        for socket in [&telephone, &registrar] {
            socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        }
        Registration { telephone, registrar }
    }

    /// Returns the address from which the registrar has received the keepalive, if its answer arrives.
    fn keep_alive(&self) -> Option<IpAddr> {
        self.telephone.send_to(b"\r\n\r\n", self.registrar.local_addr().unwrap()).unwrap();
        let (_, source) = self.registrar.recv_from(&mut [0; 4]).ok()?;
        self.registrar.send_to(b"\r\n", source).ok()?;
        self.telephone.recv(&mut [0; 2]).ok().map(|_| source.ip())
    }

    fn wait_provider(&self, provider: Option<Provider>) {
        let expected = provider.map(|it| parse_ip(it.public_addresses[0]));
        wait_until(&format!("the registration comes from {expected:?}"), || self.keep_alive() == expected);
    }
}

impl Office {
    fn start(test_name: &str, policy: &str) -> Office {
        let site = start_site(test_name, policy);
        let lan = Lan::attach(&site.lab, "inside", 2).unwrap();
        let (dmz, chosen) = (lan.hosts[1].netns(), site.inside_addresses());
        for (family, [router, gateway]) in
            [["10.81.2.102", "10.81.2.254"], ["fd81:2::102", "fd81:2::254"]].into_iter().enumerate()
        {
            dmz.ip(&format!("address add {} dev lo", DMZ_ADDRESSES[family])).unwrap();
            dmz.ip(&format!("route add {} via {gateway}", chosen[family])).unwrap();
            for node in [1, 2] {
                site.lab
                    .member(node)
                    .netns()
                    .ip(&format!("route add {} via {router}", DMZ_ADDRESSES[family]))
                    .unwrap();
            }
        }
        Office { lan, site }
    }

    /// Waits until the chosen host's new connections use `chosen` or fail, and the ordinary host's use `ordinary`.
    fn wait_providers(&self, chosen: Option<Provider>, ordinary: Provider) {
        let site = &self.site;
        for (family, remote) in REMOTE_ADDRESSES.into_iter().enumerate() {
            let provider_of = |host: &Netns| {
                let sources = public_sources(site, host, remote)?;
                let prefix = |it: &Provider| [it.public_addresses[0], &it.prefix[..11]][family];
                PROVIDERS
                    .into_iter()
                    .find(|it| sources.iter().all(|source| source.to_string().starts_with(prefix(it))))
            };
            wait_until("the ordinary host's provider", || {
                provider_of(self.lan.hosts[0].netns()) == Some(ordinary)
            });
            wait_until("the chosen host's provider", || provider_of(&site.inside()) == chosen);
            let dmz = parse_ip(DMZ_ADDRESSES[family]);
            let listener = self.lan.hosts[1].netns().run(|| TcpListener::bind((dmz, 0))).unwrap().unwrap();
            wait_until("the DMZ answers", || {
                connect(&site.inside(), listener.local_addr().unwrap()).is_some()
            });
        }
    }

    fn set_line(&self, provider: Provider, works: bool) {
        self.site.set_connectivity(provider, works);
        self.wait_probes(provider, works);
    }

    fn wait_probes(&self, provider: Provider, works: bool) {
        let states = PROVIDERS.map(|it| [if it == provider && !works { "down" } else { "up" }; 2]);
        for node in [1, 2] {
            wait_states(&self.site, node, states.concat().try_into().unwrap());
        }
    }

    /// Takes the site through a failover, an outage and the return of each provider, and the loss of only the probes.
    fn check_recipe(&self, fallback: Option<Provider>) {
        let site = &self.site;
        self.wait_providers(Some(SECOND_PROVIDER), FIRST_PROVIDER);
        wait_web_server_on_both_providers(site);
        let streams = [(7000, REMOTE_ADDRESSES[0]), (7001, REMOTE_ADDRESSES[1])].map(|(port, remote)| {
            let server = SocketAddr::new(remote, port);
            EchoStreams::open(&site.inside(), &site.internet(), server, 5, Duration::from_millis(250))
                .unwrap()
        });
        self.set_line(FIRST_PROVIDER, false);
        self.wait_providers(Some(SECOND_PROVIDER), SECOND_PROVIDER);
        self.set_line(FIRST_PROVIDER, true);
        site.lab.member(1).kill().unwrap();
        self.wait_providers(Some(SECOND_PROVIDER), FIRST_PROVIDER);
        streams.iter().for_each(|it| it.wait_for_progress(WAIT_TIMEOUT).unwrap());
        drop(streams);
        site.lab.member(1).start(&StopFlag::default()).unwrap();
        wait_in_sync(&site.lab);

        let registration = Registration::open(site);
        registration.wait_provider(Some(SECOND_PROVIDER));
        site.run_nft("add rule inet providers outage_wan2 meta l4proto { icmp, icmpv6 } drop");
        self.wait_probes(SECOND_PROVIDER, false);
        self.wait_providers(fallback.or(Some(SECOND_PROVIDER)), FIRST_PROVIDER);
        registration.wait_provider(Some(SECOND_PROVIDER));

        self.set_line(SECOND_PROVIDER, false);
        assert_eq!(status(site, 2)["uplinks"][2]["table"]["has_route"].as_bool(), fallback.map(|_| false));
        self.wait_providers(fallback, FIRST_PROVIDER);
        registration.wait_provider(fallback);
        let on_fallback = fallback.map(|_| open_streams(site));
        make_active(&site.lab, 1);
        self.wait_providers(fallback, FIRST_PROVIDER);
        self.set_line(SECOND_PROVIDER, true);
        self.wait_providers(Some(SECOND_PROVIDER), FIRST_PROVIDER);
        registration.wait_provider(Some(SECOND_PROVIDER));
        on_fallback.iter().for_each(|it| it.wait_for_progress(WAIT_TIMEOUT).unwrap());
        wait_web_server_on_both_providers(site);
        assert_eq!(site.foreign_source_drops(), 0);
    }
}

/// Fails if the chosen host has no fallback or never returns, if a standby without the rule is called redundant, or if
/// the daemon disturbs the operator's routes and rules.
#[lab_test]
fn chosen_host_falls_back_and_returns() {
    let office = Office::start("manfall", &policy_with_table());
    let (site, node) = (&office.site, office.site.lab.member(1));
    let is_redundant = || node.tidegate(&["status", "--require", "redundant"]).unwrap().success;
    wait_condition(site, "uplink_table_unused");
    run_commands(site, 1, "then add the rules");
    node.netns().ip("-6 rule del priority 100").unwrap();
    wait_until("one family's rule suffices", || !status(site, 1).to_string().contains("uplink_table_unused"));
    node.netns().ip("-6 rule add priority 100 from fd81:2::10 lookup 100").unwrap();
    wait_until("the standby reports the rule", || status(site, 2).to_string().contains("accept table:100"));
    wait_until("the pair is not redundant", || !is_redundant());
    run_commands(site, 2, "then add the rules");
    wait_until("the pair is redundant", is_redundant);
    let explanation = node.tidegate(&["explain", "tcp", "10.81.2.10", "198.51.100.7:80"]).unwrap().stdout;
    assert!(explanation.contains("lookup 100"), "{explanation}");
    office.check_recipe(Some(FIRST_PROVIDER));

    let static_route = format!("default via {} dev wan2", SECOND_PROVIDER.gateways[1]);
    node.netns().ip(&format!("-6 route add {static_route} table 100")).unwrap();
    wait_condition(site, "uplink_routes");
    site.apply_policy(&policy());
    let table =
        || ["-4", "-6"].map(|it| node.netns().ip(&format!("{it} route show table 100")).unwrap()).concat();
    wait_until("only the operator's route is left", || table().lines().count() == 1);
    assert!(table().contains(&static_route) && node.netns().ip("rule").unwrap().contains("lookup 100"));
}

/// Fails if the chosen host ever connects through the first provider, or cannot use a line that loses only probes.
#[lab_test]
fn denied_host_uses_only_the_second_provider() {
    let deny = code_block("this rule before the one that permits");
    let office = Office::start("manonly", &policy().replacen("[[rule]]", &(deny + "[[rule]]"), 1));
    for node in [1, 2] {
        run_commands(&office.site, node, "### Use only provider 2");
    }
    office.check_recipe(None);
    for (node, family) in [(1, "-4"), (1, "-6"), (2, "-4"), (2, "-6")] {
        office.site.lab.member(node).netns().ip(&format!("{family} route flush table 101")).unwrap();
    }
    office.wait_providers(None, FIRST_PROVIDER);
}
