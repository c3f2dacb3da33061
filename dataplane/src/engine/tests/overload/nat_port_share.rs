//! Tests for each host's fair share of the NAT ports towards one server and port. A single host gets 192 of
//! the 256 ports in a block (three ports per free port).

use super::*;

fn lab_with_one_port_block(tables: &str) -> EngineLab {
    let mut lab = overload_lab(&policy_with(&format!("{SOURCE_NAT}{tables}")), 1000);
    lab.engine.shard_state.set_snat_port_blocks([5].into_iter().collect());
    lab
}

fn busy_query(number: u16) -> Tuple {
    dns_flow(BUSY_HOST, RESOLVER, number)
}

#[test]
fn busy_host_leaves_ports_for_others() {
    // Fails if one host can take all ports towards the resolver, if no event names it, or if its flows to
    // other servers are refused too.
    let mut lab = lab_with_one_port_block("");
    assert_eq!(lab.open_burst(busy_query), (192, DropReason::FairShare));
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::NatPortShare, format!("{BUSY_HOST}/32")));
    lab.assert_users_are_served();
    assert_eq!(lab.open_flow(&dns_flow(BUSY_HOST, REMOTE_SERVER, 0)), Ok(()));
}

#[test]
fn two_busy_hosts_leave_ports_for_others() {
    // Fails if the share is a fixed fraction of the ports, with which two hosts would take all of them.
    let mut lab = lab_with_one_port_block("");
    let refusal = lab.open_burst(|n| dns_flow([BUSY_HOST, OFFICE_HOST][usize::from(n % 2)], RESOLVER, n));
    assert_eq!(refusal, (2 * 110, DropReason::FairShare));
    assert_eq!(lab.open_flow(&dns_flow(OFFICE_HOST, RESOLVER, 999)), Err(DropReason::FairShare));
    assert_eq!(lab.open_flow(&dns_flow(&user_address(0), RESOLVER, 0)), Ok(()));
}

#[test]
fn released_ports_return_their_share() {
    // Fails if a reset connection's port stays counted after the session has released it.
    let mut lab = lab_with_one_port_block("");
    let connection = |n| http_flow(BUSY_HOST, REMOTE_SERVER, n);
    assert_eq!(lab.open_burst(connection), (192, DropReason::FairShare));
    (0..192).for_each(|n| assert!(lab.forwards(&connection(n), RST, 1001, 0)));
    lab.wait_ms(12_000);
    assert_eq!(lab.used_slots(), 192);
    assert_eq!(lab.open_burst(|n| connection(192 + n)), (192, DropReason::FairShare));
}

#[test]
fn share_counts_only_own_port_blocks() {
    // Fails if the ports that a peer allocated from its own blocks reduce the free ports of this node.
    let mut c = overload_pair(&policy_with(SOURCE_NAT));
    c.node(1).engine.shard_state.set_snat_port_blocks([5].into_iter().collect());
    c.node(2).engine.shard_state.set_snat_port_blocks([6].into_iter().collect());
    assert_eq!(c.node(1).open_burst(busy_query), (192, DropReason::FairShare));
    c.replicate();
    assert_eq!(c.node(2).open_burst(|n| busy_query(192 + n)), (192, DropReason::FairShare));
}

#[test]
fn share_applies_to_node_with_all_blocks() {
    // Fails if a node that may use all blocks applies no share, or overlooks that ICMP has only 16 blocks on
    // an interface address.
    let policy = format!("{POLICY}\n[[source_nat]]\nname = \"all\"\naddress = \"interface\"");
    let mut lab = EngineLab::new(&policy, 10_000);
    for id in 1..=3072 {
        assert_eq!(lab.verdict(OUT, echo(CLIENT, SERVER, false, id)), Verdict::Transmit(IN), "{id}");
    }
    assert_eq!(drop_reason(lab.verdict(OUT, echo(CLIENT, SERVER, false, 3073))), DropReason::FairShare);
    assert_eq!(lab.verdict(OUT, echo("10.1.0.3", SERVER, false, 1)), Verdict::Transmit(IN));
}

#[test]
fn exhaustion_is_reported_without_fair_share() {
    // Fails if `fair_share = false` does not cover NAT ports, or if no event reports that they have run out.
    let mut lab = lab_with_one_port_block(FAIR_SHARE_OFF);
    let (opened, reason) = lab.open_burst(busy_query);
    assert!(opened > 200, "{opened}");
    assert_eq!(reason, DropReason::NatPortsExhausted);
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::NatPortsExhausted, format!("{RESOLVER}/32")));
}
