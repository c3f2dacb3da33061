//! Tests the recipes that send chosen hosts through the second provider. The lab's server is the chosen host.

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
    let policy = policy();
    let without_second = &policy[..policy.rfind("[[uplink]]").unwrap()];
    without_second.to_owned()
        + &code_block("### Prefer provider 2").replace("targets =", "hold_s = 1\ntargets =")
}

fn add_rules(node: &Netns) {
    for line in code_block("then add the rules").lines() {
        node.ip(line.strip_prefix("ip ").unwrap()).unwrap();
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
        add_rules(&site.lab.member(1).netns());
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
        let states = PROVIDERS.map(|it| [if it == provider && !works { "down" } else { "up" }; 2]);
        for node in [1, 2] {
            wait_states(&self.site, node, states.concat().try_into().unwrap());
        }
    }

    /// Takes the site through a failover, and an outage and the return of each provider.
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

        self.set_line(SECOND_PROVIDER, false);
        assert_eq!(status(site, 2)["uplinks"][2]["table"]["has_route"], false);
        self.wait_providers(fallback, FIRST_PROVIDER);
        let on_fallback = fallback.map(|_| open_streams(site));
        make_active(&site.lab, 1);
        self.wait_providers(fallback, FIRST_PROVIDER);
        self.set_line(SECOND_PROVIDER, true);
        self.wait_providers(Some(SECOND_PROVIDER), FIRST_PROVIDER);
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
    wait_until("the standby reports the rule", || status(site, 2).to_string().contains("accept table:100"));
    wait_until("the pair is not redundant", || !is_redundant());
    add_rules(&site.lab.member(2).netns());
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

/// Fails if the chosen host ever connects through the first provider.
#[lab_test]
fn denied_host_uses_only_the_second_provider() {
    let deny = code_block("### Use only provider 2");
    let office = Office::start("manonly", &policy_with_table().replacen("[[rule]]", &(deny + "[[rule]]"), 1));
    add_rules(&office.site.lab.member(2).netns());
    office.check_recipe(None);
}
