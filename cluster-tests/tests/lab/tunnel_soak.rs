//! Runs ten gateway clients through node failures, link loss and policy changes. In `make soak` this lasts an
//! hour.

use std::time::Duration;

use tidegate_lab::lab::GatewayKit;
use tidegate_lab::sys::{Netns, Stop, run_in, write_file};

use crate::common::cluster::is_long;
use crate::common::gateway::{AppClient, GatewayLab, PAGES, STAFF, TunnelClient, policy};
use crate::common::machines::Machines;
use crate::common::repl::wait_in_sync;
use crate::common::{now, pause, until};

/// A disruption to the gateway or one of its clients.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    Death,
    Cable,
    Address,
    Targets,
    Password,
    Revocation,
}

const ALL: [Trouble; 6] = [
    Trouble::Death,
    Trouble::Cable,
    Trouble::Address,
    Trouble::Targets,
    Trouble::Password,
    Trouble::Revocation,
];
const HOUR: Duration = Duration::from_secs(3600);

/// Users with passwords. `APPS` use app tunnels, `FULL` use full tunnels, and `SHARED` runs two apps.
const APPS: [&str; 3] = ["app1", "app2", "app3"];
const FULL: [&str; 3] = ["full1", "full2", "full3"];
const SHARED: &str = "both";
const ROBOTS: [(&str, u16); 2] = [("robot1", 101), ("robot2", 102)];

/// The current access settings of the policy.
struct Access {
    machines: Machines,
    /// Number of password changes for each user in [`APPS`].
    passwords: [u32; 3],
    revoked: Vec<u16>,
    more_targets: bool,
}

impl Access {
    fn password(&self, user: &str) -> String {
        let i = APPS.iter().position(|app| *app == user);
        format!("sesame {}", i.map_or(0, |i| self.passwords[i]))
    }

    fn groups(&self) -> String {
        let staff = match self.more_targets {
            true => STAFF.replace("10.81.2.10/32\"", "10.81.2.10/32\", \"10.81.2.99/32\""),
            false => STAFF.to_owned(),
        };
        let users = APPS.iter().chain(&FULL).chain([&SHARED]);
        let users: String = users.map(|user| GatewayKit::user(user, &self.password(user), "staff")).collect();
        format!("{staff}{}{users}", self.machines.group(&self.revoked))
    }
}

struct Member {
    name: &'static str,
    arguments: Vec<String>,
    number: u8,
    is_full: bool,
    has_moved: bool,
    app: AppClient,
}

impl Member {
    fn start(gateway: &GatewayLab, name: &'static str, number: u8, arguments: &[&str]) -> Member {
        let is_full = arguments.contains(&"--full");
        let host = gateway.lab.outsider(&format!("{name}-{number}"), number).unwrap();
        plug(host.netns(), number, is_full);
        let app = gateway.client(host, arguments);
        if is_full {
            watch(app.host.netns());
        }
        let arguments = arguments.iter().map(ToString::to_string).collect();
        Member { name, arguments, number, is_full, has_moved: false, app }
    }

    /// Restarts the client, and asserts that it logs in without a token.
    fn log_in(&mut self, gateway: &GatewayLab) {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        self.app.client = TunnelClient::start(self.app.host.netns(), &gateway.kit, &arguments);
        assert_eq!(self.app.client.next("up")["by_token"], false);
    }

    fn plug(&self) {
        plug(self.app.host.netns(), self.number + 100 * u8::from(self.has_moved), self.is_full);
    }
}

/// Sets the host's addresses, and its default routes if it uses a full tunnel.
fn plug(host: &Netns, number: u8, is_full: bool) {
    host.ip(&format!("address replace 10.81.1.{number}/24 dev eth0")).unwrap();
    host.ip(&format!("address replace fd81:1::{number}/64 dev eth0 nodad")).unwrap();
    if is_full {
        host.ip("route replace default via 10.81.1.254").unwrap();
        host.ip("-6 route replace default via fd81:1::254").unwrap();
    }
}

/// Installs a counter for packets that leave the host outside its tunnel. The tunnel's own packets, ICMP
/// errors about them, DHCP and neighbour discovery are exempt.
fn watch(host: &Netns) {
    let rules = "add table inet watch; add chain inet watch out { type filter hook output priority 0 ; }; \
                 add rule inet watch out oifname != eth0 accept; \
                 add rule inet watch out ip daddr 10.81.1.254 udp dport 443 accept; \
                 add rule inet watch out ip daddr 10.81.1.254 icmp type { 3, 5 } accept; \
                 add rule inet watch out udp sport { 68, 546 } accept; \
                 add rule inet watch out icmpv6 type { 133, 135, 136, 143 } accept; \
                 add rule inet watch out counter";
    let set = run_in(Some(host), "nft", &[rules]).unwrap();
    assert!(set.success, "{}", set.stderr);
}

fn packets_beside(host: &Netns) -> String {
    let chain = run_in(Some(host), "nft", &["list", "chain", "inet", "watch", "out"]).unwrap().stdout;
    let count = chain.split("counter packets ").nth(1).and_then(|rest| rest.split(' ').next());
    count.unwrap_or_else(|| panic!("no counter: {chain}")).to_owned()
}

/// Fails if a client must log in unnecessarily, keeps withdrawn access, or leaks a packet outside a full
/// tunnel.
#[lab_test]
fn ten_clients_keep_what_is_theirs_and_nothing_else() {
    let machines = Machines::new();
    let mut access = Access { machines, passwords: [0; 3], revoked: Vec::new(), more_targets: false };
    let gateway = GatewayLab::start("gwsoak", &access.groups());
    let file = |user: &str| gateway.kit.file(&format!("{user}.password"));
    for user in APPS.iter().chain(&FULL).chain([&SHARED]) {
        write_file(&file(user), &access.password(user)).unwrap();
    }
    let mut members = Vec::new();
    for (user, number) in APPS.iter().chain(&FULL).zip(21..) {
        let password = file(user).display().to_string();
        let mut arguments = vec!["--app", "one", "--user", user, "--password-file", &password];
        arguments.extend(FULL.contains(user).then_some("--full"));
        members.push(Member::start(&gateway, user, number, &arguments));
    }
    let (password, device) = (file(SHARED).display().to_string(), format!("phone-{}", std::process::id()));
    let shared = ["--user", SHARED, "--federation", "work", "--device", &device];
    let first = [&["--app", "mail", "--password-file", &password], &shared[..]].concat();
    members.push(Member::start(&gateway, SHARED, 31, &first));
    members.push(Member::start(&gateway, SHARED, 32, &[&["--app", "maps"], &shared[..]].concat()));
    for ((robot, serial), number) in ROBOTS.into_iter().zip(41..) {
        let [certificate, key] = access.machines.issue(&gateway.kit, robot, serial);
        let arguments = ["--app", "one", "--cert", &certificate, "--key", &key];
        members.push(Member::start(&gateway, robot, number, &arguments));
    }
    assert_eq!(members.len(), 10);
    // Let the logins replicate. A client that connected just before a node failure would have to log in
    // again.
    pause(Duration::from_secs(2));

    let mut random: u64 = std::env::var("TIDEGATE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("by the seed {random}");
    let mut pick = |of: usize| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) as usize % of
    };
    let (start, mut turn) = (now(), 0);
    while if is_long() { start.elapsed() < HOUR } else { turn < ALL.len() } {
        let trouble = if is_long() { ALL[pick(ALL.len())] } else { ALL[turn] };
        let who = pick(members.len());
        println!("{:4} s: {trouble:?}, {}", start.elapsed().as_secs(), members[who].name);
        let apply = |access: &Access| gateway.apply(&policy(&gateway.kit, &access.groups()));
        let mut dead = None;
        match trouble {
            Trouble::Death => {
                let holder = gateway.holder();
                gateway.lab.at(holder).kill().unwrap();
                dead = Some(holder);
            }
            Trouble::Cable => {
                members[who].app.host.netns().ip("link set eth0 down").unwrap();
                pause(Duration::from_secs(1 + pick(3) as u64));
                members[who].app.host.netns().ip("link set eth0 up").unwrap();
                members[who].plug();
            }
            Trouble::Address => {
                members[who].has_moved = !members[who].has_moved;
                members[who].app.host.netns().ip("address flush dev eth0").unwrap();
                members[who].plug();
            }
            Trouble::Targets => {
                access.more_targets = !access.more_targets;
                apply(&access);
            }
            Trouble::Password => {
                let (who, user) = (pick(APPS.len()), APPS);
                access.passwords[who] += 1;
                apply(&access);
                assert_eq!(members[who].app.client.end(), Some(1));
                write_file(&file(user[who]), &access.password(user[who])).unwrap();
                members[who].log_in(&gateway);
            }
            Trouble::Revocation => {
                let who = pick(ROBOTS.len());
                access.revoked = vec![ROBOTS[who].1];
                apply(&access);
                let robot = members.len() - ROBOTS.len() + who;
                assert_eq!(members[robot].app.client.end(), Some(1));
                access.revoked.clear();
                apply(&access);
                members[robot].log_in(&gateway);
            }
        }
        for member in &members {
            let what = format!("{} reaches the page after {trouble:?}", member.name);
            until(&what, || member.app.get(&[&format!("{PAGES}/page")]).is_some());
            let said = member.app.client.said();
            assert!(said.iter().all(|it| it["event"] != "up" || it["by_token"] == true), "{what}: {said:?}");
            if member.is_full {
                assert_eq!(member.app.get(&["http://[fd81:2::10]:8000/page"]), None);
                assert_eq!(packets_beside(member.app.host.netns()), "0", "{what}");
            }
        }
        if let Some(dead) = dead {
            gateway.lab.at(dead).start(&Stop::default()).unwrap();
            wait_in_sync(&gateway.lab);
        }
        turn += 1;
    }
}
