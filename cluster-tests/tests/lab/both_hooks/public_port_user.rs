//! Runs the manual's recipes for finding the device that had a public port.

use std::io::Write;
use std::net::{SocketAddr, UdpSocket};
use std::process::{Command, Stdio};

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::UnpackedPackages;

use crate::common::cluster::start_cluster;
use crate::common::gateway::ChildGuard;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::wait_in_sync;
use crate::common::{ATTEMPT_TIMEOUT, wait_until};

const NAT64: &str = "[[nat64]]\nname = 'lan'\nfrom = 'outside'\nprefix = 'fd81:64::/96'\naddress = 'group'\n";
const DESTINATIONS: &str = "[[log.syslog]]\nserver = '10.81.2.10:514'\n\
                            [[log.ipfix]]\ncollector = '10.81.2.10:4739'\ntemplate_interval_s = 1\n";

/// Returns the recipe that starts with `program`, for a public port that the lab's server has seen.
fn recipe(program: &str, public: SocketAddr) -> String {
    let page = include_str!("../../../../docs/operating/logs.md").split_once("## Who had").unwrap().1;
    let block = page.split("```\n").find(|block| block.starts_with(program)).unwrap();
    block
        .replace("203.0.113.21", &public.ip().to_string())
        .replace("40000", &public.port().to_string())
        .replace("198.51.100.7", "10.81.2.10")
        .replace("/var/log/", "")
        .replace("/var/cache/", "")
}

/// Fails if a recipe finds no device or the wrong one, before or after a failover.
#[lab_test]
fn syslog_and_nfdump_name_the_device() {
    let nfdump = UnpackedPackages::find("nfdump").unwrap();
    let lab = start_cluster("portuser", 2, true, |spec| {
        let rules = DEFAULT_POLICY.replace("action = ", "log = true\naction = ");
        (spec.routing, spec.policy) =
            (Routing::Virtual, Some(format!("{rules}{VIRTUAL_GROUP_TOML}\n{NAT64}")));
        spec.extra_node_config = DESTINATIONS.to_owned();
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let (client, server, dir) = (lab.client(), lab.server(), lab.member(2).plan().dir.clone());
    std::fs::create_dir(dir.join("nfdump")).unwrap();
    let mut collector = nfdump.command(&server, "usr/bin/nfcapd");
    collector.args(["-p", "4739", "-t", "2", "-w"]).arg(dir.join("nfdump")).stderr(Stdio::null());
    let _collector = ChildGuard(collector.spawn().unwrap());
    let [syslog, receiver] =
        [514, 7].map(|port| server.run(|| UdpSocket::bind(lab.server_v4(port))).unwrap().unwrap());
    syslog.set_nonblocking(true).unwrap();
    receiver.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
    let mut log = std::fs::File::create(dir.join("tidegate.log")).unwrap();
    let answer = |program: &str, public: SocketAddr| {
        let mut shell: Command = nfdump.command(&server, "/bin/sh");
        shell.env("PATH", format!("{}/usr/bin:/usr/bin:/bin", nfdump.root.display())).current_dir(&dir);
        String::from_utf8(shell.args(["-c", &recipe(program, public)]).output().unwrap().stdout).unwrap()
    };

    for device in 1..=3 {
        if device == 3 {
            lab.member(1).kill().unwrap();
            wait_until("node2 is active", || active_node(lab.member(2)) == Some(2));
        }
        let (mac, address) = (format!("02:81:00:00:aa:0{device}"), format!("fd81:1::aa{device}"));
        client.ip(&format!("link set eth0 address {mac}")).unwrap();
        client.ip(&format!("address add {address}/64 dev eth0 nodad")).unwrap();
        // The collector needs its templates first, so the device opens flows until both recipes find one.
        let (mut sockets, mut seen) = (Vec::new(), Vec::new());
        wait_until("both recipes find the device", || {
            let socket = client.run(|| UdpSocket::bind((&*address, 0))).unwrap().unwrap();
            socket.send_to(b"?", "[fd81:64::10.81.2.10]:7").unwrap();
            sockets.push(socket);
            seen.extend(receiver.recv_from(&mut [0; 8]).map(|(_, public)| public));
            let mut buffer = [0; 2_000];
            while let Ok(len) = syslog.recv(&mut buffer) {
                log.write_all(&[&buffer[..len], b"\n"].concat()).unwrap();
            }
            seen.iter().any(|public| {
                ["grep", "nfdump"].into_iter().all(|program| {
                    let text = answer(program, *public);
                    assert_eq!(text.contains(&address), text.contains(&mac), "{public}: {text}");
                    text.contains(&mac)
                })
            })
        });
    }
}
