//! Runs the `[aging]` example of the guide "Full session tables" against a flood from forged addresses.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::traffic::Flood;

use crate::common::cluster::{has_condition, start_cluster};
use crate::common::ha_pair::make_active;
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, sleep, wait_until};
use crate::overload::ClientNetwork;

const GUIDE: &str = include_str!("../../../docs/operating/full-tables.md");
const PORT: u16 = 7000;

/// A pair with 1,000 slots, whose connections have been idle for long enough to be displaced.
struct IdleSite {
    connections: Vec<[TcpStream; 2]>,
    listener: TcpListener,
    clients: ClientNetwork,
    lab: TestLab,
}

impl IdleSite {
    fn start(name: &str, connections: usize, limits: &str) -> IdleSite {
        let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max).unwrap();
        let example = GUIDE.split("```").find_map(|it| it.strip_prefix("toml\n[aging]")).unwrap();
        // The nodes raise this idle time to about 32 s. Without the limit, the flood can fill the table.
        let example = example.replace("\"50%\"", "\"1%\"").replace("half_open_percent", "#");
        let lab = start_cluster(name, 2, true, |spec| {
            (spec.routing, spec.capacity, spec.workers) = (Routing::Virtual, 1_000, Some(1));
            spec.policy = Some(format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}\n[aging]{example}{limits}"));
        });
        wait_in_sync(&lab);
        make_active(&lab, 1);
        lab.client().ip("route add blackhole 10.82.0.0/16").unwrap();
        [1, 2].into_iter().for_each(|node| {
            _ = lab.member(node).netns().ip("route add 10.82.0.0/15 via 10.81.1.10").unwrap()
        });
        let (clients, server) = (ClientNetwork::new(&lab.client(), [10, 83, 0]), lab.server_v4(PORT));
        let listener = lab.server().run(|| TcpListener::bind(server)).unwrap().unwrap();
        let mut site = IdleSite { connections: Vec::new(), listener, clients, lab };
        site.connections = site.connect(connections);
        sleep(Duration::from_secs(35));
        site
    }

    fn connect(&self, count: usize) -> Vec<[TcpStream; 2]> {
        let connect = |n| self.clients.connect(1 + (n % 200) as u8, self.lab.server_v4(PORT)).unwrap();
        (0..count).map(|n| [connect(n), self.listener.accept().unwrap().0]).collect()
    }

    fn wait_displaced(&self, count: u64) {
        wait_until("`status` shows the displacement", || {
            self.lab.member(1).status().unwrap()["ageing"]["idle_sessions_displaced"].as_u64() >= Some(count)
        });
    }

    fn flood(&self) {
        let target = SocketAddrV4::new(self.lab.plan().server.ipv4.parse().unwrap(), PORT);
        let _flood =
            Flood::start_spoofed(&self.lab.client(), Ipv4Addr::new(10, 82, 0, 0), target, 1_000).unwrap();
        wait_until("the flood displaces its own handshakes", || {
            let metrics = self.lab.member(1).metrics().unwrap();
            metrics.sum("tidegate_sessions_reaped_total", &[("cause", "half_open")]) > Some(3_000.0)
        });
        assert_eq!(self.lab.member(1).status().unwrap()["ageing"]["aggressive"], true);
    }

    fn assert_lost_at_most(&mut self, count: usize) {
        for [client, server] in &mut self.connections {
            client.write_all(b"?").unwrap();
            server.set_nonblocking(true).unwrap();
        }
        wait_until("the idle connections still work", || {
            self.connections.retain_mut(|[_, server]| server.read_exact(&mut [0]).is_err());
            self.connections.len() <= count
        });
    }
}

#[lab_test]
fn flood_ends_no_connection_in_half_full_table() {
    let mut site = IdleSite::start("idlehalf", 500, "");
    site.flood();
    site.assert_lost_at_most(0);
}

#[lab_test]
fn full_table_yields_to_clients_but_not_to_flood() {
    let mut site = IdleSite::start("idlefull", 950, "");
    let _newer = site.connect(50);
    site.wait_displaced(49);
    site.flood();
    site.assert_lost_at_most(50 + 950 / 20);
}

// Fair share would stop the only server's sessions before the table is full.
#[lab_test]
fn full_table_is_reported_only_while_clients_are_refused() {
    let site = IdleSite::start("idlestatus", 950, "fair_share = false\n");
    let _newer = site.connect(50);
    site.wait_displaced(20);
    assert!(!has_condition(site.lab.member(1), "table_full"), "no client has been refused");

    let greedy = (0..120).map_while(|_| site.clients.connect(201, site.lab.server_v4(PORT)).ok());
    let greedy = greedy.collect::<Vec<_>>();
    assert!(greedy.len() < 120, "a host with a tenth of the table must be refused");
    wait_until("`status` reports the full table", || has_condition(site.lab.member(1), "table_full"));
}
