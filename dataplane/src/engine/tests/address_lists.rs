//! Tests for changes to address lists and blocks while sessions exist.

use super::ftp::{ControlConnection, PORT_COMMAND};
use super::replica::EngineCluster;
use super::*;
use crate::addr::Tuple;
use crate::fastpath::FastPathMemory;
use tidegate_rules::{AddressListSnapshot, AddressRanges};

impl EngineLab {
    /// Installs new address lists as the daemon does, and waits for the affected sessions to be re-evaluated.
    pub(super) fn set_address_lists(&mut self, lists: AddressListSnapshot) {
        let (lists, mut changed) = (Arc::new(lists), AddressRanges::default());
        lists.collect_changed_addresses(
            &self.engine.shard_state.set_address_lists(lists.clone()),
            &mut changed,
        );
        assert!(self.engine.forwarder.start_address_list_scan(Arc::new(changed)));
        assert!(self.engine.forwarder.is_address_list_scan_running());
        self.wait_ms(300);
        assert!(!self.engine.forwarder.is_address_list_scan_running());
    }
}

fn single_address(address: [u8; 4]) -> Arc<AddressRanges> {
    Arc::new(AddressRanges::from_prefixes(&[std::net::IpAddr::from(address).into()]))
}

fn octets(address: &str) -> [u8; 4] {
    address.parse::<std::net::Ipv4Addr>().unwrap().octets()
}

#[test]
fn block_ends_only_sessions_of_its_address() {
    // Fails if the fast path keeps forwarding for a blocked host, if a change evicts unrelated flows from the
    // fast path, or if a new policy discards the blocks.
    let mut lab = EngineLab::new(POLICY, 1000);
    let fastpath = FastPathMemory::for_test(1000);
    lab.engine.shard_state.attach_fastpath(fastpath);
    lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
    let tuple =
        Tuple { src: ip(CLIENT), dst: ip(SERVER), src_port: 4000, dst_port: 53, protocol: proto::UDP };
    let send_query = |lab: &mut EngineLab| lab.verdict(OUT, udp(true, 4000, 53, 10));
    assert_eq!(
        [send_query(&mut lab), lab.verdict(IN, udp(false, 4000, 53, 10))],
        [Verdict::Transmit(IN), Verdict::Transmit(OUT)]
    );
    lab.set_address_lists(AddressListSnapshot {
        blocked_addresses: single_address([192, 0, 2, 99]),
        ..AddressListSnapshot::default()
    });
    assert!(fastpath.simulate_forward(&tuple, 100, None));
    for host in [CLIENT, SERVER] {
        lab.set_address_lists(AddressListSnapshot {
            blocked_addresses: single_address(octets(host)),
            ..AddressListSnapshot::default()
        });
        assert!(!fastpath.simulate_forward(&tuple, 100, None));
        assert_eq!(lab.engine.shard_state.session_count_and_capacity().0, 0);
        lab.set_policy(POLICY);
        assert_eq!(drop_reason(send_query(&mut lab)), DropReason::Blocked);
        lab.set_address_lists(AddressListSnapshot::default());
        assert_eq!(send_query(&mut lab), Verdict::Transmit(IN));
    }
    assert_eq!(lab.engine.forwarder.rule_hits(None), 0, "no rule was asked, not even the default");
}

/// A policy that denies the servers in the list `bad`, and then permits those in the list `cdn`.
const LIST_POLICY: &str = r#"
zone = [{ name = "outside" }, { name = "inside" }]
address_list = [{ name = "bad" }, { name = "cdn" }]
rule = [
  { name = "bad", from = "outside", to = "inside", source = "any", destination = "bad", application = "any", action = "deny" },
  { name = "cdn", from = "outside", to = "inside", source = "any", destination = "cdn", application = ["ftp", "http"], action = "permit" },
]
"#;

/// Returns lists in which the server is an entry of each list in `current`, and a retired address of each
/// list in `retired`.
fn server_in(current: &[&str], retired: &[&str]) -> AddressListSnapshot {
    let entry = |name: &&str| ((*name).to_owned(), single_address(octets(SERVER)));
    AddressListSnapshot {
        lists: current.iter().map(entry).collect(),
        retired_addresses: retired.iter().map(entry).collect(),
        ..AddressListSnapshot::default()
    }
}

/// Returns an engine with one connection, from port 4000, to a server that is in the list `cdn`.
fn lab_with_connection() -> EngineLab {
    let mut lab = EngineLab::new(LIST_POLICY, 1000);
    lab.set_address_lists(server_in(&["cdn"], &[]));
    lab.connect(4000, 80);
    lab
}

fn send_on_connection(lab: &mut EngineLab) -> Verdict {
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0))
}

fn open_new_connection(lab: &mut EngineLab) -> Verdict {
    lab.verdict(OUT, tcp(true, 4001, 80, SYN, 1000, 0, 0))
}

#[test]
fn retired_address_keeps_only_existing_sessions() {
    // Fails if the scan, the sweep or a packet ends the session, if a new flow matches the retired address, or
    // if the session outlives the retired address.
    let mut lab = lab_with_connection();
    lab.set_address_lists(server_in(&[], &["cdn"]));
    assert_eq!(send_on_connection(&mut lab), Verdict::Transmit(IN));
    assert_eq!(drop_reason(open_new_connection(&mut lab)), DropReason::PolicyDefault);
    lab.set_policy(LIST_POLICY);
    lab.wait_ms(3_000);
    assert_eq!(send_on_connection(&mut lab), Verdict::Transmit(IN));
    lab.set_address_lists(server_in(&[], &[]));
    assert_eq!(lab.sessions().len(), 0);
}

#[test]
fn retired_address_never_matches_deny_rule() {
    // Fails if an address that has aged out of a deny list still ends sessions, or if being retired protects
    // an address from a deny list or a block.
    let mut lab = lab_with_connection();
    lab.set_address_lists(server_in(&["cdn"], &["bad"]));
    assert_eq!(send_on_connection(&mut lab), Verdict::Transmit(IN));
    let blocked_addresses = single_address(octets(SERVER));
    for lists in
        [server_in(&["bad"], &["cdn"]), AddressListSnapshot { blocked_addresses, ..server_in(&[], &["cdn"]) }]
    {
        let mut lab = lab_with_connection();
        lab.set_address_lists(lists);
        assert_eq!(lab.sessions().len(), 0);
    }
}

#[test]
fn dry_run_matches_retired_addresses() {
    // Fails if a dry run predicts that an unchanged policy ends the session.
    let mut lab = lab_with_connection();
    lab.set_address_lists(server_in(&[], &["cdn"]));
    let (state, mut result) = (&lab.engine.shard_state, PolicyDryRunResult::default());
    let policy = state.policy().unwrap();
    state.inspector().dry_run_policy(0, u32::MAX, policy, policy.contents_hash(), lab.now, &mut result);
    assert_eq!((result.permitted_sessions, result.sessions_to_end_by_rule.len()), (1, 0));
}

#[test]
fn ftp_session_with_retired_address_opens_transfers() {
    // Fails if the control session may not open a data connection, or if a new policy ends that connection.
    let mut lab = EngineLab::new(LIST_POLICY, 1000);
    lab.set_address_lists(server_in(&["cdn"], &[]));
    let mut control = ControlConnection::open(&mut lab, 4000);
    lab.set_address_lists(server_in(&[], &["cdn"]));
    control.send_from_client(&mut lab, PORT_COMMAND);
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, SYN, 1000, 0, 0)), Verdict::Transmit(OUT));
    lab.set_policy(LIST_POLICY);
    assert_eq!(lab.verdict(OUT, tcp(true, 50_000, 20, SYN | ACK, 5000, 1001, 0)), Verdict::Transmit(IN));
}

#[test]
fn session_with_retired_address_survives_takeover() {
    // Node 2 learns of the session only after the address was retired. Fails if node 2 does not report the
    // address as used by its replica, or ends the session when it becomes the owner.
    let mut cluster = EngineCluster::with_policy(2, LIST_POLICY);
    cluster.node(1).set_address_lists(server_in(&["cdn"], &[]));
    cluster.node(1).connect(4000, 80);
    cluster.node(1).set_address_lists(server_in(&[], &["cdn"]));
    cluster.node(2).set_address_lists(server_in(&[], &["cdn"]));
    cluster.node(2).wait_ms(300);
    cluster.replicate();
    cluster.set_view(2, &[2]);
    let standby = cluster.node(2);
    let (used, _) = standby.engine.shard_state.inspector().scan_addresses_in_use(
        &single_address(octets(SERVER)),
        0,
        1000,
    );
    assert_eq!(used, [IpAddr::from(octets(SERVER))]);
    standby.wait_ms(3_000);
    assert_eq!(send_on_connection(standby), Verdict::Transmit(IN));
    assert_eq!(drop_reason(open_new_connection(standby)), DropReason::PolicyDefault);
}

#[test]
fn scan_finds_addresses_before_and_after_nat() {
    // Fails if the scan misses the server's real address, reports an unused address or one that was not asked
    // for, or does not finish.
    let nat =
        format!("[[destination_nat]]\nname = \"web\"\ndestination = \"10.2.0.80\"\naddress = \"{SERVER}\"\n");
    let mut lab = EngineLab::new(&format!("{POLICY}{nat}"), 1000);
    assert_eq!(lab.verdict(OUT, super::ftp::syn(CLIENT, 4000, "10.2.0.80", 80)), Verdict::Transmit(IN));
    let wanted = AddressRanges::from_prefixes(&["10.2.0.0/24".parse().unwrap()]);
    let (mut used, mut cursor) = (Vec::new(), Some(0));
    while let Some(at) = cursor {
        let (found, next) = lab.engine.shard_state.inspector().scan_addresses_in_use(&wanted, at, 1);
        used.extend(found);
        cursor = next;
    }
    assert_eq!(used, [SERVER, "10.2.0.80"].map(|it| IpAddr::from(octets(it))));
}
