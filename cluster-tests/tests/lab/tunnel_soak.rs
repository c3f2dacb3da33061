//! Runs ten gateway clients through node failures, link loss and policy changes. In `make soak` this lasts an
//! hour.

use std::time::Duration;
use tidegate_test_support::SeededRng;

use tidegate_lab::lab::GatewayCredentials;
use tidegate_lab::sys::{Netns, StopFlag, run_in, write_file};

use crate::common::client_ca::ClientCa;
use crate::common::cluster::is_soak_run;
use crate::common::gateway::{
    ConnectedClient, GatewayLab, STAFF_GROUP_TOML, TunnelClient, WEB_SERVER_URL, gateway_policy,
};
use crate::common::replication::wait_in_sync;
use crate::common::{now, sleep, wait_until};

/// A disruption to the gateway or one of its clients.
#[derive(Clone, Copy, Debug)]
enum Disruption {
    NodeFailure,
    LinkLoss,
    AddressChange,
    TargetsChange,
    PasswordChange,
    Revocation,
}

const ALL_DISRUPTIONS: [Disruption; 6] = [
    Disruption::NodeFailure,
    Disruption::LinkLoss,
    Disruption::AddressChange,
    Disruption::TargetsChange,
    Disruption::PasswordChange,
    Disruption::Revocation,
];
const SOAK_DURATION: Duration = Duration::from_secs(3600);

/// Users with passwords. `APP_USERS` use app tunnels, `FULL_TUNNEL_USERS` use full tunnels, and `FEDERATED_USER` runs two apps.
const APP_USERS: [&str; 3] = ["app1", "app2", "app3"];
const FULL_TUNNEL_USERS: [&str; 3] = ["full1", "full2", "full3"];
const FEDERATED_USER: &str = "both";
const CERTIFICATE_USERS: [(&str, u16); 2] = [("robot1", 101), ("robot2", 102)];

/// The current access settings of the policy.
struct AccessSettings {
    machines: ClientCa,
    /// Number of password changes for each user in [`APP_USERS`].
    password_changes: [u32; 3],
    revoked_serials: Vec<u16>,
    has_extra_target: bool,
}

impl AccessSettings {
    fn password(&self, user: &str) -> String {
        let i = APP_USERS.iter().position(|app| *app == user);
        format!("sesame {}", i.map_or(0, |i| self.password_changes[i]))
    }

    fn auth_groups_toml(&self) -> String {
        let staff = match self.has_extra_target {
            true => STAFF_GROUP_TOML.replace("10.81.2.10/32\"", "10.81.2.10/32\", \"10.81.2.99/32\""),
            false => STAFF_GROUP_TOML.to_owned(),
        };
        let users = APP_USERS.iter().chain(&FULL_TUNNEL_USERS).chain([&FEDERATED_USER]);
        let users: String =
            users.map(|user| GatewayCredentials::user_toml(user, &self.password(user), "staff")).collect();
        format!("{staff}{}{users}", self.machines.auth_group_toml(&self.revoked_serials))
    }
}

struct SoakClient {
    name: &'static str,
    arguments: Vec<String>,
    host_number: u8,
    is_full_tunnel: bool,
    has_moved: bool,
    app: ConnectedClient,
}

impl SoakClient {
    fn start(gateway: &GatewayLab, name: &'static str, host_number: u8, arguments: &[&str]) -> SoakClient {
        let is_full_tunnel = arguments.contains(&"--full");
        let host = gateway.lab.add_vpn_client_host(&format!("{name}-{host_number}"), host_number).unwrap();
        configure_host_network(host.netns(), host_number, is_full_tunnel);
        let app = gateway.connect_client(host, arguments);
        if is_full_tunnel {
            install_leak_counter(app.host.netns());
        }
        let arguments = arguments.iter().map(ToString::to_string).collect();
        SoakClient { name, arguments, host_number, is_full_tunnel, has_moved: false, app }
    }

    /// Restarts the client, and asserts that it logs in without a token.
    fn log_in(&mut self, gateway: &GatewayLab) {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        self.app.client = TunnelClient::start(self.app.host.netns(), &gateway.credentials, &arguments);
        assert_eq!(self.app.client.wait_event("up")["by_token"], false);
    }

    fn restore_network(&self) {
        configure_host_network(
            self.app.host.netns(),
            self.host_number + 100 * u8::from(self.has_moved),
            self.is_full_tunnel,
        );
    }
}

/// Sets the host's addresses, and its default routes if it uses a full tunnel.
fn configure_host_network(host: &Netns, host_number: u8, is_full_tunnel: bool) {
    host.ip(&format!("address replace 10.81.1.{host_number}/24 dev eth0")).unwrap();
    host.ip(&format!("address replace fd81:1::{host_number}/64 dev eth0 nodad")).unwrap();
    if is_full_tunnel {
        host.ip("route replace default via 10.81.1.254").unwrap();
        host.ip("-6 route replace default via fd81:1::254").unwrap();
    }
}

/// Installs a counter for packets that leave the host outside its tunnel. The tunnel's own packets, ICMP
/// errors about them, DHCP and neighbour discovery are exempt.
fn install_leak_counter(host: &Netns) {
    let rules = "add table inet watch; add chain inet watch out { type filter hook output priority 0 ; }; \
                 add rule inet watch out oifname != eth0 accept; \
                 add rule inet watch out ip daddr 10.81.1.254 udp dport 443 accept; \
                 add rule inet watch out ip daddr 10.81.1.254 icmp type { 3, 5 } accept; \
                 add rule inet watch out udp sport { 68, 546 } accept; \
                 add rule inet watch out icmpv6 type { 133, 135, 136, 143 } accept; \
                 add rule inet watch out counter";
    let output = run_in(Some(host), "nft", &[rules]).unwrap();
    assert!(output.success, "{}", output.stderr);
}

fn leaked_packet_count(host: &Netns) -> String {
    let chain = run_in(Some(host), "nft", &["list", "chain", "inet", "watch", "out"]).unwrap().stdout;
    let count = chain.split("counter packets ").nth(1).and_then(|rest| rest.split(' ').next());
    count.unwrap_or_else(|| panic!("no counter: {chain}")).to_owned()
}

/// Fails if a client must log in unnecessarily, keeps withdrawn access, or leaks a packet outside a full
/// tunnel.
#[lab_test]
fn ten_clients_keep_correct_access_through_disruptions() {
    let machines = ClientCa::new();
    let mut access = AccessSettings {
        machines,
        password_changes: [0; 3],
        revoked_serials: Vec::new(),
        has_extra_target: false,
    };
    let gateway = GatewayLab::start("gwsoak", &access.auth_groups_toml());
    let password_file = |user: &str| gateway.credentials.file_path(&format!("{user}.password"));
    for user in APP_USERS.iter().chain(&FULL_TUNNEL_USERS).chain([&FEDERATED_USER]) {
        write_file(&password_file(user), &access.password(user)).unwrap();
    }
    let mut clients = Vec::new();
    for (user, host_number) in APP_USERS.iter().chain(&FULL_TUNNEL_USERS).zip(21..) {
        let password = password_file(user).display().to_string();
        let mut arguments = vec!["--app", "one", "--user", user, "--password-file", &password];
        arguments.extend(FULL_TUNNEL_USERS.contains(user).then_some("--full"));
        clients.push(SoakClient::start(&gateway, user, host_number, &arguments));
    }
    let (password, device) =
        (password_file(FEDERATED_USER).display().to_string(), format!("phone-{}", std::process::id()));
    let shared_arguments = ["--user", FEDERATED_USER, "--federation", "work", "--device", &device];
    let mail_arguments = [&["--app", "mail", "--password-file", &password], &shared_arguments[..]].concat();
    clients.push(SoakClient::start(&gateway, FEDERATED_USER, 31, &mail_arguments));
    clients.push(SoakClient::start(
        &gateway,
        FEDERATED_USER,
        32,
        &[&["--app", "maps"], &shared_arguments[..]].concat(),
    ));
    for ((robot, serial), host_number) in CERTIFICATE_USERS.into_iter().zip(41..) {
        let [certificate, key] = access.machines.issue_certificate(&gateway.credentials, robot, serial);
        let arguments = ["--app", "one", "--cert", &certificate, "--key", &key];
        clients.push(SoakClient::start(&gateway, robot, host_number, &arguments));
    }
    assert_eq!(clients.len(), 10);
    // Let the logins replicate. A client that connected just before a node failure would have to log in
    // again.
    sleep(Duration::from_secs(2));

    let seed: u64 = std::env::var("TIDEGATE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("by the seed {seed}");
    let mut rng = SeededRng::new(seed);
    let (start, mut round) = (now(), 0);
    while if is_soak_run() { start.elapsed() < SOAK_DURATION } else { round < ALL_DISRUPTIONS.len() } {
        let disruption = if is_soak_run() {
            ALL_DISRUPTIONS[rng.below(ALL_DISRUPTIONS.len())]
        } else {
            ALL_DISRUPTIONS[round]
        };
        let index = rng.below(clients.len());
        println!("{:4} s: {disruption:?}, {}", start.elapsed().as_secs(), clients[index].name);
        let apply = |access: &AccessSettings| {
            gateway.apply_policy(&gateway_policy(&gateway.credentials, &access.auth_groups_toml()))
        };
        let mut dead = None;
        match disruption {
            Disruption::NodeFailure => {
                let active_node = gateway.active_node();
                gateway.lab.member(active_node).kill().unwrap();
                dead = Some(active_node);
            }
            Disruption::LinkLoss => {
                clients[index].app.host.netns().ip("link set eth0 down").unwrap();
                sleep(Duration::from_secs(1 + rng.below(3) as u64));
                clients[index].app.host.netns().ip("link set eth0 up").unwrap();
                clients[index].restore_network();
            }
            Disruption::AddressChange => {
                clients[index].has_moved = !clients[index].has_moved;
                clients[index].app.host.netns().ip("address flush dev eth0").unwrap();
                clients[index].restore_network();
            }
            Disruption::TargetsChange => {
                access.has_extra_target = !access.has_extra_target;
                apply(&access);
            }
            Disruption::PasswordChange => {
                let (index, users) = (rng.below(APP_USERS.len()), APP_USERS);
                access.password_changes[index] += 1;
                apply(&access);
                assert_eq!(clients[index].app.client.wait_for_exit(), Some(1));
                write_file(&password_file(users[index]), &access.password(users[index])).unwrap();
                clients[index].log_in(&gateway);
            }
            Disruption::Revocation => {
                let index = rng.below(CERTIFICATE_USERS.len());
                access.revoked_serials = vec![CERTIFICATE_USERS[index].1];
                apply(&access);
                let robot = clients.len() - CERTIFICATE_USERS.len() + index;
                assert_eq!(clients[robot].app.client.wait_for_exit(), Some(1));
                access.revoked_serials.clear();
                apply(&access);
                clients[robot].log_in(&gateway);
            }
        }
        for client in &clients {
            let description = format!("{} reaches the page after {disruption:?}", client.name);
            wait_until(&description, || client.app.curl(&[&format!("{WEB_SERVER_URL}/page")]).is_some());
            let events = client.app.client.drain_events();
            assert!(
                events.iter().all(|it| it["event"] != "up" || it["by_token"] == true),
                "{description}: {events:?}"
            );
            if client.is_full_tunnel {
                assert_eq!(client.app.curl(&["http://[fd81:2::10]:8000/page"]), None);
                assert_eq!(leaked_packet_count(client.app.host.netns()), "0", "{description}");
            }
        }
        if let Some(dead) = dead {
            gateway.lab.member(dead).start(&StopFlag::default()).unwrap();
            wait_in_sync(&gateway.lab);
        }
        round += 1;
    }
}
