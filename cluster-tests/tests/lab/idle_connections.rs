//! Runs the remedies of the guide "Idle connections" with kernel TCP, behind source NAT.

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};

use crate::common::cluster::{apply_policy_with_retry, start_cluster};
use crate::common::ha_pair::make_active;
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, wait_until};
use crate::tcp_resets::{assert_both_reset, assert_works, open_connection};

const GUIDE: &str = include_str!("../../../docs/operating/idle-connections.md");

fn policy() -> String {
    DEFAULT_POLICY.replace("\"permit\"", "\"permit\"\ntcp_rst = true\nsession_ttl = 8")
        + "[[nat_pool]]\nname = \"public\"\naddresses = \"198.51.100.1\"\n\
           [[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"public\"\n"
}

fn start_pair(name: &str, routing: Routing) -> TestLab {
    let group = if matches!(routing, Routing::Virtual) { VIRTUAL_GROUP_TOML } else { "" };
    let lab =
        start_cluster(name, 2, true, |spec| (spec.routing, spec.policy) = (routing, Some(policy() + group)));
    wait_in_sync(&lab);
    lab
}

#[lab_test(repeat_after_stall)]
fn remedies_work_on_asymmetric_path() {
    let lab = start_pair("remedies", Routing::Asymmetric);
    let sysctl =
        GUIDE.lines().find_map(|line| line.strip_prefix("sysctl -w ")).unwrap().split_once('=').unwrap().0;
    lab.client()
        .run(|| std::fs::write(format!("/proc/sys/{}", sysctl.replace('.', "/")), "2"))
        .unwrap()
        .unwrap();
    let [mut kept_alive, mut database, silent] =
        [7100, 5432, 7101].map(|port| open_connection(&lab, lab.server_v4(port)));
    socket2::SockRef::from(&kept_alive[0]).set_keepalive(true).unwrap();
    let rule = GUIDE.split_once("```toml").unwrap().1.split_once("```").unwrap().0;
    let rule = rule.replace("\"lan\"", "\"outside\"").replace("\"servers\"", "\"inside\"");
    apply_policy_with_retry(
        lab.member(1),
        &policy().replacen("[[rule]]", &format!("{rule}tcp_rst = true\n[[rule]]"), 1),
    );

    assert_both_reset(silent);
    assert_eq!(lab.sessions(&["--policy", "database"]).unwrap().len(), 1);
    assert_works(&mut kept_alive);
    assert_works(&mut database);
    lab.json(&["session", "clear", "--policy", "database", "--yes"]).unwrap();
    assert_both_reset(database);
}

/// The active node dies before it reports the last exchange, so the survivor's sequence numbers are outdated.
#[lab_test(repeat_after_stall)]
fn survivor_resets_waiting_hosts() {
    let lab = start_pair("waiting", Routing::Virtual);
    make_active(&lab, 1);
    let mut connections = [lab.server_v4(7100), lab.server_v6(7101)].map(|it| open_connection(&lab, it));
    wait_until("the standby has both connections", || {
        let sessions = lab.member(2).sessions(&["--local"]).unwrap();
        sessions.iter().filter(|it| it["state"] == "established").count() == 2
    });
    connections.iter_mut().for_each(assert_works);
    lab.member(1).kill().unwrap();
    connections.into_iter().for_each(assert_both_reset);
}
