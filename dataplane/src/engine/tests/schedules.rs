//! Tests what running connections experience when a scheduled rule switches.

use super::ftp::{CONTROL_ONLY_POLICY, ControlConnection, PASV_REPLY};
use super::nat::{parse_output, pool_nat_policy};
use super::park::drain_outbox;
use super::replica::EngineCluster;
use super::*;
use crate::fastpath::FastPathMemory;
use crate::packet::L4;
use std::collections::BTreeSet;
use tidegate_rules::{AddressListSnapshot, AddressRanges, ScheduleTime};

mod cluster;

const EXPIRES: &str = "expires = '1970-01-01T00:01:40Z'";
const BEFORE: ScheduleTime = Some(99);
const AFTER: ScheduleTime = Some(100);

/// Makes the permit rules of `policy` expire, and adds `keys` to them.
fn expiring(policy: &str, keys: &str) -> String {
    policy.replace("action = \"permit\"", &format!("action = \"permit\"\n{EXPIRES}\n{keys}"))
}

fn rule(name: &str, application: &str, action: &str, keys: &str) -> String {
    format!(
        "[[rule]]\nname = '{name}'\nfrom = 'outside'\nto = 'inside'\nsource = 'any'\ndestination = 'any'\n\
         application = '{application}'\naction = '{action}'\n{keys}\n"
    )
}

impl EngineLab {
    fn set_time(&mut self, time: ScheduleTime) {
        let policy = self.engine.shard_state.policy().unwrap().at_time(time);
        self.engine.shard_state.switch_timed_rules(&policy, self.now);
    }

    fn apply_at(&mut self, text: &str, time: ScheduleTime, is_unconfirmed: bool) {
        self.set_policy(text);
        let policy = Arc::new(self.engine.shard_state.policy().unwrap().at_time(time));
        match is_unconfirmed {
            true => self.engine.set_unconfirmed_policy(policy),
            false => self.engine.set_policy(policy),
        };
    }

    fn forwards_data(&mut self, client_port: u16, server_port: u16) -> bool {
        self.verdict(OUT, tcp(true, client_port, server_port, ACK, 1001, 5001, 0)) == Verdict::Transmit(IN)
    }

    /// Returns the resets of the next seconds that a host would accept: their egress ports and client ports.
    fn collect_resets(&mut self) -> BTreeSet<(PortId, u16)> {
        let mut resets = BTreeSet::new();
        for _ in 0..4_000 {
            for (port, frame) in drain_outbox(self) {
                let packet = parse_output(&frame);
                let L4::Tcp(segment) = packet.l4_info else { panic!("{packet:?}") };
                let (client_port, next_seq) =
                    if port == IN { (packet.tuple.src_port, 1001) } else { (packet.tuple.dst_port, 5001) };
                resets.extend(
                    (segment.flags & RST != 0 && segment.seq == next_seq).then_some((port, client_port)),
                );
            }
            self.wait_ms(1);
        }
        resets
    }
}

fn lab_before_edge(policy: &str) -> EngineLab {
    let mut lab = EngineLab::new(policy, 10_000);
    lab.set_time(BEFORE);
    lab
}

fn block(lab: &mut EngineLab, address: &str) {
    let blocked_addresses =
        Arc::new(AddressRanges::from_prefixes(&[address.parse::<IpAddr>().unwrap().into()]));
    lab.set_address_lists(AddressListSnapshot { blocked_addresses, ..Default::default() });
}

fn both_ends(client_ports: impl IntoIterator<Item = u16>) -> BTreeSet<(PortId, u16)> {
    client_ports.into_iter().flat_map(|port| [(OUT, port), (IN, port)]).collect()
}

#[test]
fn five_thousand_connections_get_both_resets() {
    let curfew = "[[schedule]]\nname = 'night'\ntime_zone = 'UTC'\nstart = '1970-01-01 00:01:40'\n"
        .to_owned()
        + &rule("curfew", "http", "deny", "schedule = 'night'");
    for policy in [expiring(POLICY, "") + &rule("always", "ssh", "permit", ""), curfew + POLICY] {
        let mut lab = lab_before_edge(&(policy + FAIR_SHARE_OFF));
        (1..=5_000).for_each(|port| lab.connect(port, 80));
        lab.connect(6_000, 22);
        lab.set_time(AFTER);
        let resets = lab.collect_resets();
        assert!(resets == both_ends(1..=5_000), "{} resets", resets.len());
        assert_eq!(lab.sessions().len(), 1);
        assert!(lab.forwards_data(6_000, 22));
    }
}

#[test]
fn first_packet_after_the_edge_is_stopped_on_both_paths() {
    let mut lab = lab_before_edge(&expiring(POLICY, ""));
    let fastpath = FastPathMemory::for_test(10_000);
    lab.engine.shard_state.attach_fastpath(fastpath);
    lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    lab.verdict(IN, udp(false, 4000, 53, 10));
    let stream = lab.only_session().directions[1].tuple;
    lab.connect(4000, 80);
    assert!(fastpath.simulate_forward(&stream, 100, None));
    lab.set_time(AFTER);
    assert!(!fastpath.simulate_forward(&stream, 100, None));
    assert_eq!(drop_reason(lab.verdict(IN, udp(false, 4000, 53, 10))), DropReason::PolicyRevoked);
    assert!(!lab.forwards_data(4000, 80));
    assert_eq!(lab.collect_resets(), both_ends([4000]));
}

#[test]
fn translated_connection_is_reset_at_both_ends() {
    let mut lab = lab_before_edge(&expiring(&pool_nat_policy().replace("reject", "deny"), ""));
    let flow = super::nat::tuple(CLIENT, 4000, SERVER, 80, proto::TCP);
    let packet = super::nat::packet_for_tuple;
    let public = parse_output(&lab.process(OUT, packet(&flow, SYN, (1000, 0))).1).tuple;
    lab.verdict(IN, packet(&public.reversed(), SYN | ACK, (5000, 1001)));
    assert!(lab.forwards_data(4000, 80));
    lab.set_time(AFTER);
    assert_eq!(lab.collect_resets(), [(OUT, 4000), (IN, public.src_port)].into());
    // A server that has missed its reset gets another, unless it is blocked.
    for expected in [1, 0] {
        lab.verdict(IN, packet(&public.reversed(), ACK, (5001, 1001)));
        assert_eq!(drain_outbox(&mut lab).len(), expected);
        block(&mut lab, SERVER);
    }
}

#[test]
fn keep_sessions_keeps_only_running_flows() {
    for (value, keeps_udp) in [("tcp", false), ("all", true)] {
        let policy = expiring(POLICY, &format!("keep_sessions = '{value}'"));
        let mut lab = lab_before_edge(&policy);
        lab.connect(4000, 80);
        lab.verdict(OUT, udp(true, 4000, 53, 10));
        lab.set_time(AFTER);
        assert_eq!(lab.collect_resets(), both_ends([]));
        lab.apply_at(&policy, AFTER, false);
        assert!(lab.forwards_data(4000, 80));
        assert_eq!(lab.verdict(IN, udp(false, 4000, 53, 10)) == Verdict::Transmit(OUT), keeps_udp);
        assert_eq!(
            drop_reason(lab.verdict(OUT, tcp(true, 4001, 80, SYN, 1, 0, 0))),
            DropReason::PolicyDefault
        );
        lab.apply_at(&(rule("earlier", "http", "deny", "") + &policy), AFTER, false);
        assert!(!lab.forwards_data(4000, 80));
    }
}

#[test]
fn kept_ftp_connection_opens_data_connections() {
    let mut lab = lab_before_edge(&expiring(CONTROL_ONLY_POLICY, "keep_sessions = 'tcp'"));
    let mut control = ControlConnection::open(&mut lab, 4000);
    lab.set_time(AFTER);
    control.send_from_server(&mut lab, PASV_REPLY);
    lab.connect(4001, 50_000);
    assert_eq!(lab.collect_resets(), both_ends([]));
    assert!(lab.forwards_data(4001, 50_000));
}

#[test]
fn other_denials_stay_silent() {
    let denials: [fn(&mut EngineLab); 3] = [
        |lab| lab.apply_at(&(rule("new", "http", "deny", "") + &expiring(POLICY, "")), BEFORE, false),
        |lab| lab.apply_at(&expiring(POLICY, "").replace("01:40", "01:00"), BEFORE, false),
        |lab| block(lab, CLIENT),
    ];
    for (index, deny) in denials.iter().enumerate() {
        let mut lab = lab_before_edge(&expiring(POLICY, ""));
        lab.connect(4000, 80);
        deny(&mut lab);
        assert_eq!(lab.collect_resets(), both_ends([]), "denial {index}");
        assert_eq!(lab.sessions(), [], "denial {index}");
    }
}

/// Fails if a change before the sweep has reached a connection hides the edge from it.
#[test]
fn policy_change_beside_an_edge_loses_no_reset() {
    for (is_before_edge, is_unconfirmed) in [(true, false), (false, false), (true, true), (false, true)] {
        let policy = expiring(POLICY, "");
        let mut lab = lab_before_edge(&policy);
        lab.connect(4000, 80);
        if is_before_edge {
            lab.apply_at(&policy, BEFORE, is_unconfirmed);
        }
        lab.set_time(AFTER);
        if !is_before_edge {
            lab.apply_at(&policy, AFTER, is_unconfirmed);
        }
        let mut resets = lab.collect_resets();
        lab.apply_at(&policy, AFTER, false);
        resets.extend(lab.collect_resets());
        assert_eq!(resets, both_ends([4000]), "{is_before_edge} {is_unconfirmed}");
    }
}

/// Fails if the edge confirms the policy, or if an unconfirmed policy keeps the edge from ending connections.
#[test]
fn edge_before_confirmation_ends_only_its_own_connections() {
    let policy = expiring(POLICY, "") + &rule("always", "ssh", "permit", "");
    let mut lab = lab_before_edge(&policy);
    lab.connect(4000, 80);
    lab.connect(4001, 22);
    lab.apply_at(&(rule("mistake", "ssh", "deny", "") + &policy), BEFORE, true);
    lab.wait_ms(2_000);
    lab.set_time(AFTER);
    assert_eq!(lab.collect_resets(), both_ends([4000]));
    lab.apply_at(&policy, AFTER, false);
    assert!(lab.forwards_data(4001, 22));
}

#[test]
fn unknown_time_stops_packets_but_ends_nothing() {
    for time in [BEFORE, AFTER] {
        let mut lab = lab_before_edge(&expiring(POLICY, ""));
        lab.connect(4000, 80);
        lab.set_time(None);
        assert!(!lab.forwards_data(4000, 80));
        assert_eq!(lab.collect_resets(), both_ends([]));
        lab.set_time(time);
        assert_eq!(lab.collect_resets(), both_ends((time == AFTER).then_some(4000)));
        assert_eq!(lab.forwards_data(4000, 80), time == BEFORE);
    }
}

#[test]
fn saved_connection_is_judged_once_the_time_is_known() {
    for (keys, time, survives) in
        [("", BEFORE, true), ("", AFTER, false), ("keep_sessions = 'tcp'", AFTER, true)]
    {
        let policy = expiring(POLICY, keys);
        let (mut stopped, mut started) = (lab_before_edge(&policy), EngineLab::new(&policy, 10_000));
        stopped.connect(4000, 80);
        let (records, _) =
            stopped.engine.shard_state.replica_reader().export_sessions(0, 10_000, |_| true, stopped.now);
        assert!(started.engine.shard_state.restore_session(&records[0], started.now));
        assert_eq!(started.forwards_data(4000, 80), !keys.is_empty(), "only a kept one needs no time");
        assert_eq!(started.collect_resets(), both_ends([]));
        started.set_time(time);
        assert_eq!(started.collect_resets(), both_ends((!survives).then_some(4000)));
        assert_eq!(started.forwards_data(4000, 80), survives);
    }
}

#[test]
fn new_owner_ends_what_the_failed_owner_could_not() {
    for (keys, survives) in [("", false), ("keep_sessions = 'tcp'", true)] {
        let mut c = EngineCluster::with_policy(2, &expiring(POLICY, keys));
        [1, 2].into_iter().for_each(|node| c.node(node).set_time(BEFORE));
        c.node(1).connect(4000, 80);
        c.wait_ms(1_000);
        c.node(2).set_time(AFTER);
        assert_eq!(c.node(2).collect_resets(), both_ends([]), "the owner is still alive");
        c.set_view(2, &[2]);
        assert_eq!(c.node(2).collect_resets(), both_ends((!survives).then_some(4000)));
        assert_eq!(c.node(2).forwards_data(4000, 80), survives);
    }
}
