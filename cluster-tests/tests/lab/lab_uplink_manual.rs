//! Tests the policy, the routes and the Monit recipe of `docs/operating/two-uplinks.md`. Only addresses,
//! interface names and paths are replaced.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tidegate_lab::lab::LabMember;
use tidegate_lab::sys::{Netns, ProgramOutput, run_in};

use crate::common::gateway::ChildGuard;
use crate::common::ha_pair::make_active;
use crate::common::two_providers::{
    DefaultRoutes, FIRST_PROVIDER, PROVIDERS, Provider, REMOTE_ADDRESSES, SECOND_PROVIDER, TwoProviders,
    ZoneLayout,
};
use crate::common::unpacked::UnpackedPackages;
use crate::common::{ATTEMPT_TIMEOUT, parse_ip, wait_until};

const MANUAL_PAGE: &str = include_str!("../../../docs/operating/two-uplinks.md");
const MONIT_HEADING: &str = "## Detect a provider that has no connectivity";
const PING_TARGETS: [&str; 4] = ["198.51.100.1", "198.51.100.2", "2001:db8:ffff::1", "2001:db8:ffff::2"];

/// The page's names and addresses, each with its counterpart in the lab. The order matters where one text is
/// a prefix of another.
const REPLACEMENTS: [(&str, &str); 12] = [
    ("wan1", FIRST_PROVIDER.interface),
    ("192.0.2.254", FIRST_PROVIDER.gateways[0]),
    ("2001:db8:a::fe", FIRST_PROVIDER.gateways[1]),
    ("192.0.2.100", FIRST_PROVIDER.public_addresses[0]),
    ("2001:db8:a::100", FIRST_PROVIDER.prefix_next_hop),
    ("203.0.113.254", SECOND_PROVIDER.gateways[0]),
    ("2001:db8:b::fe", SECOND_PROVIDER.gateways[1]),
    ("203.0.113.100", SECOND_PROVIDER.public_addresses[0]),
    ("2001:db8:b::100", SECOND_PROVIDER.prefix_next_hop),
    (r#""10.1.0.1", "fd00:1::1""#, r#""10.81.2.254", "fd81:2::254""#),
    ("10.1.0.10", "10.81.2.10"),
    ("fd00:1::", "fd81:2::"),
];

/// Returns the code block with the given index after `heading`, adapted to the lab.
fn code_block(heading: &str, index: usize) -> String {
    let block: &str = MANUAL_PAGE.split_once(heading).unwrap().1.split("```").nth(2 * index + 1).unwrap();
    let text: &str = block.split_once('\n').unwrap().1.trim_start();
    REPLACEMENTS.iter().fold(text.to_owned(), |text, (page, lab)| text.replace(page, lab))
}

/// Starts the pair with the page's policy and without default routes.
fn start_site(test_name: &str) -> TwoProviders {
    let site: TwoProviders = TwoProviders::start(test_name, ZoneLayout::TwoZones, DefaultRoutes::Absent);
    // The longer heartbeat interval prevents false failovers on a busy machine.
    site.apply_policy(&(code_block("## Policy", 0) + "\n[replication]\nheartbeat_interval_ms = 100\n"));
    for target in PING_TARGETS {
        site.internet().ip(&format!("address add {target} dev lo")).unwrap();
    }
    site
}

/// Runs Monit on `node` with the page's configuration, and with `share` as that setting of the script.
fn start_monit(node: LabMember<'_>, share: &str) -> ChildGuard {
    let dir: String = format!("{}/", node.plan().dir.display());
    let recipe =
        |index| code_block(MONIT_HEADING, index).replace("/run/", &dir).replace("/etc/tidegate/", &dir);
    let write_private = |name: &str, text: &str| {
        let path: PathBuf = node.write_file(name, text).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o700)).unwrap();
        path
    };
    write_private("uplink-routes", &recipe(0).replace("share=yes", &format!("share={share}")));
    let state_files: String = ["log", "pidfile", "idfile", "statefile"]
        .map(|setting| format!("set {setting} {dir}monit.{setting}\n"))
        .concat();
    let mut monit: Command = UnpackedPackages::find("monit").command(&node.netns(), "usr/bin/monit");
    monit.args(["-I", "-c"]).arg(write_private("monitrc", &(state_files + &recipe(1))));
    ChildGuard(monit.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

/// Waits until the default routes of both nodes have exactly these metrics, in both address families.
fn wait_route_metrics(site: &TwoProviders, expected: &[&str]) {
    for (node, family) in [(1, "-4"), (1, "-6"), (2, "-4"), (2, "-6")] {
        wait_until(&format!("`ip {family} route` on node{node} shows the metrics {expected:?}"), || {
            let routes: String =
                site.lab.member(node).netns().ip(&format!("{family} route show default")).unwrap();
            let metrics: Vec<&str> =
                routes.split(" metric ").skip(1).filter_map(|rest| rest.split_whitespace().next()).collect();
            metrics == expected
        });
    }
}

/// Returns a TCP connection from `client` to `server`, or `None` if the attempt fails.
fn connect(client: &Netns, server: SocketAddr) -> Option<TcpStream> {
    client.run(|| TcpStream::connect_timeout(&server, ATTEMPT_TIMEOUT)).unwrap().ok()
}

/// Returns the source address with which a new connection of the inside host arrives at `remote`.
fn public_source(site: &TwoProviders, remote: IpAddr) -> Option<IpAddr> {
    let listener: TcpListener = site.internet().run(|| TcpListener::bind((remote, 0))).unwrap().unwrap();
    let _connection: TcpStream = connect(&site.inside(), listener.local_addr().unwrap())?;
    Some(listener.accept().unwrap().1.ip())
}

/// Waits until a series of new connections succeeds and uses exactly `providers`, in the given address family.
fn wait_providers_in_use(site: &TwoProviders, family: usize, providers: &[Provider]) {
    let expected: BTreeSet<IpAddr> =
        providers.iter().map(|provider| parse_ip(provider.public_addresses[family])).collect();
    wait_until(&format!("new connections come from {expected:?}"), || {
        let sources: Option<BTreeSet<IpAddr>> =
            (0..20).map(|_| public_source(site, REMOTE_ADDRESSES[family])).collect();
        sources.as_ref() == Some(&expected)
    });
}

/// Waits until both nodes have default routes with `metrics`, and both address families use `providers`.
fn wait_routing(site: &TwoProviders, metrics: &[&str], providers: &[Provider]) {
    wait_route_metrics(site, metrics);
    for family in 0..2 {
        wait_providers_in_use(site, family, providers);
    }
}

/// Fails if the page's static routes do not give a backup line and then load sharing.
#[lab_test]
fn static_routes_select_the_providers() {
    let site: TwoProviders = start_site("manroutes");
    let commands: String = code_block("## Routes", 0);
    let commands: Vec<&str> = commands.lines().collect();
    for (commands, providers) in [(&commands[..2], &PROVIDERS[..1]), (&commands[2..], &PROVIDERS[..])] {
        for node in [1, 2] {
            let netns: Netns = site.lab.member(node).netns();
            let output: ProgramOutput = run_in(Some(&netns), "sh", &["-ec", &commands.join("\n")]).unwrap();
            assert!(output.success, "{}", output.stderr);
        }
        wait_providers_in_use(&site, 0, providers);
    }
}

/// The second provider loses connectivity but keeps carrier. Fails if either node keeps that provider's
/// routes, or cannot detect the provider's return without them.
#[lab_test]
fn monit_withdraws_and_restores_shared_uplinks() {
    let site: TwoProviders = start_site("manshare");
    let _monit: [ChildGuard; 2] = [1, 2].map(|node| start_monit(site.lab.member(node), "yes"));
    wait_routing(&site, &["5", "10", "20"], &PROVIDERS);

    site.set_connectivity(SECOND_PROVIDER, false);
    wait_routing(&site, &["10"], &[FIRST_PROVIDER]);

    site.set_connectivity(SECOND_PROVIDER, true);
    wait_routing(&site, &["5", "10", "20"], &PROVIDERS);
}

/// Fails if the backup line carries new connections while the first provider works, if the web server is
/// unreachable through either provider, or if the former standby cannot use the backup line.
#[lab_test]
fn monit_switches_to_the_backup_line() {
    let site: TwoProviders = start_site("manbackup");
    let _monit: [ChildGuard; 2] = [1, 2].map(|node| start_monit(site.lab.member(node), "no"));
    wait_routing(&site, &["10", "20"], &[FIRST_PROVIDER]);

    for (family, server) in site.inside_addresses().into_iter().enumerate() {
        let _listener: TcpListener = site.inside().run(|| TcpListener::bind((server, 443))).unwrap().unwrap();
        for provider in PROVIDERS {
            let public: SocketAddr = SocketAddr::new(parse_ip(provider.public_addresses[family]), 443);
            // Replies to the gateway's own address would take the connected route, so the client uses the
            // remote address.
            let (gateway, client): (&str, IpAddr) = (provider.gateway_interface, REMOTE_ADDRESSES[family]);
            let next_hop: &str = [provider.public_addresses[0], provider.prefix_next_hop][family];
            let route: String =
                format!("route add {} via {next_hop} dev {gateway} src {client}", public.ip());
            site.internet().ip(&route).unwrap();
            wait_until(&format!("{public} accepts a connection"), || {
                connect(&site.internet(), public).is_some()
            });
        }
    }

    site.set_connectivity(FIRST_PROVIDER, false);
    wait_routing(&site, &["20"], &[SECOND_PROVIDER]);
    make_active(&site.lab, 2);
    wait_routing(&site, &["20"], &[SECOND_PROVIDER]);
}
