//! Tests the members' source addresses, and "Change an address" in `docs/operating/cluster.md`.

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::run_in;

use crate::common::cluster::{apply_policy, cluster_view, start_cluster, wait_converged, wait_enforced};
use crate::common::lists::{list_blocks, policy_with_list};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, wait_until};

/// Returns the member's address in the sync network `10.NETWORK.0.0/24`. A lab starts with network 90.
fn sync_address(member: LabMember<'_>, network: u8) -> String {
    member.plan().sync_port.as_ref().unwrap().ipv4.replace("10.90.", &format!("10.{network}."))
}

fn renumber_sync_interface(member: LabMember<'_>, network: u8) {
    member.netns().ip("-4 address flush dev sync").unwrap();
    member.netns().ip(&format!("address add {}/24 dev sync", sync_address(member, network))).unwrap();
}

fn restart_with_addresses(member: LabMember<'_>, addresses: &[String]) {
    let path = &member.plan().config_path;
    let config = std::fs::read_to_string(path).unwrap();
    let (before, cluster) = config.split_once("[cluster]\n").unwrap();
    let others = if cluster.starts_with("listen") { cluster.split_once('\n').unwrap().1 } else { cluster };
    std::fs::write(path, format!("{before}[cluster]\nlisten = {addresses:?}\n{others}")).unwrap();
    if !member.has_exited() {
        member.terminate().unwrap();
    }
    member.spawn().unwrap();
    member.wait_alive(&Default::default()).unwrap();
}

/// Changes a member's addresses, and waits until all members know them.
fn change_addresses(lab: &TestLab, member: LabMember<'_>, addresses: &[String]) {
    restart_with_addresses(member, addresses);
    let expected: Vec<_> = addresses.iter().map(|address| format!("{address}:7400")).collect();
    for other in lab.members() {
        wait_until(&format!("{} knows that {} has {expected:?}", other.name(), member.name()), || {
            let view = cluster_view(other).unwrap_or_default();
            let mut members = view["members"].as_array().into_iter().flatten();
            members.any(|it| it["node"] == member.name() && it["addresses"] == serde_json::json!(expected))
        });
    }
}

/// The kernel prefers a second address of each member, which the others do not accept. Fails if a node or a witness
/// connects from that address.
#[lab_test]
fn members_connect_from_advertised_addresses() {
    let lab = start_cluster("srcaddr", 2, true, |_| ());
    for member in lab.members() {
        let (netns, other_address) = (member.netns(), sync_address(member, 99));
        netns.ip(&format!("address add {other_address}/24 dev sync")).unwrap();
        netns.ip(&format!("route replace 10.90.0.0/24 dev sync src {other_address}")).unwrap();
        let rules =
            "table ip t { chain c { type filter hook input priority 0; ip saddr 10.99.0.0/24 drop; }; }";
        assert!(run_in(Some(&netns), "nft", &[rules]).unwrap().success);
    }
    for member in [lab.member(2), lab.member(WITNESS)] {
        member.kill().unwrap();
        member.spawn().unwrap();
    }
    wait_converged(&lab);
    wait_in_sync(&lab);
}

/// Fails if a member with two addresses cannot change or remove one of them.
#[lab_test]
fn one_of_two_addresses_is_changed_and_removed() {
    let lab = start_cluster("renumber", 2, false, |spec| spec.second_cluster_address = true);
    for member in lab.members() {
        renumber_sync_interface(member, 91);
        let inside = member.plan().ports.as_ref().unwrap().inside.ipv4.clone();
        change_addresses(&lab, member, &[sync_address(member, 91), inside]);
    }
    for member in lab.members() {
        change_addresses(&lab, member, &[sync_address(member, 91)]);
    }
    wait_converged(&lab);
    wait_in_sync(&lab);
}

/// Moves a site with preparation, and then without. Fails if either procedure loses the policy, a list or a block.
#[lab_test]
fn site_moves_as_a_whole() {
    let lab = start_cluster("move", 2, true, |_| ());
    let (first, policy) = (lab.member(1), policy_with_list());
    apply_policy(first, &policy, &[]).unwrap();
    first.json(&["list", "add", "bad", "198.51.100.7"]).unwrap();
    first.json(&["block", "192.0.2.1"]).unwrap();
    let move_site = |network: u8| {
        for member in lab.members() {
            member.kill().unwrap();
            renumber_sync_interface(member, network);
        }
    };
    let assert_nothing_is_lost = || {
        wait_converged(&lab);
        wait_in_sync(&lab);
        for node in [1, 2].map(|number| lab.member(number)) {
            wait_enforced(node, &policy);
            wait_until("the node has the list and the block", || {
                let list = node.json(&["list", "show", "bad"]).unwrap_or_default();
                list.to_string().contains("198.51.100.7") && list_blocks(node).len() == 1
            });
        }
    };

    for member in lab.members() {
        change_addresses(&lab, member, &[90, 91].map(|network| sync_address(member, network)));
    }
    move_site(91);
    lab.members().for_each(|member| member.spawn().unwrap());
    assert_nothing_is_lost();
    for member in lab.members() {
        change_addresses(&lab, member, &[sync_address(member, 91)]);
    }

    move_site(92);
    restart_with_addresses(first, &[sync_address(first, 92)]);
    first.run_checked(&["--yes", "cluster", "recover", "--force"]).unwrap();
    for member in lab.members().skip(1) {
        let (directory, address) = (&member.plan().cluster_dir, sync_address(member, 92));
        std::fs::rename(directory, directory.with_extension("old")).unwrap();
        restart_with_addresses(member, std::slice::from_ref(&address));
        let token = first.create_token(member).unwrap();
        member.run_checked(&["cluster", "join", &token, "--address", &address]).unwrap();
    }
    assert_nothing_is_lost();
}
