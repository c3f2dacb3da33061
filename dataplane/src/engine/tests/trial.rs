//! Tests for a policy that is awaiting confirmation (commit-confirm). A session that it denies forwards
//! nothing, resumes after a rollback, and ends once the policy is confirmed.

use super::nat::{between, by_pool, left, udp_out};
use super::replica::EngineCluster;
use super::*;
use crate::express::ExpressMemory;
use crate::session::EndReason;

/// Returns `policy` with every permit action replaced by `action`.
fn denying(policy: &str, action: &str) -> String {
    policy.replace("action = \"permit\"", &format!("action = \"{action}\""))
}

impl EngineLab {
    fn policy_on_trial(&mut self, text: &str) {
        self.policy(text);
        let policy = self.engine.book.policy().unwrap().clone();
        self.engine.set_policy_on_trial(policy);
    }

    /// Confirms the active policy.
    fn keep_policy(&mut self) {
        let policy = self.engine.book.policy().unwrap().clone();
        self.engine.set_policy(policy);
    }
}

fn data(lab: &mut EngineLab) -> Verdict {
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 100))
}

#[test]
fn a_denied_connection_stands_still_until_the_trial_is_over() {
    // Fails if the connection stays blocked after a rollback, forwards packets while confirmation is pending,
    // or survives the confirmation.
    for action in ["deny", "reject"] {
        for is_confirmed in [false, true] {
            let mut lab = EngineLab::new(POLICY, 1000);
            lab.connect(4000, 80);
            lab.policy_on_trial(&denying(POLICY, action));
            for _ in 0..4 {
                assert_eq!(dropped(data(&mut lab)), DropReason::PolicyRevoked);
                // The waits add up to more than the session's idle timeout.
                lab.wait_ms(100_000);
            }
            assert!(lab.engine.forwarder.outbox().is_empty(), "{action}: an end was told that it is over");
            assert_eq!(lab.sessions().len(), 1);
            if is_confirmed {
                lab.keep_policy();
                lab.wait_ms(3_000);
                assert_eq!(lab.sessions(), []);
                assert_eq!(lab.engine.book.counters().ended[EndReason::Denied as usize], 1);
            } else {
                lab.policy(POLICY);
                assert_eq!(data(&mut lab), Verdict::Transmit(IN), "{action}");
            }
        }
    }
}

#[test]
fn a_new_policy_on_trial_ends_nothing_that_it_permits() {
    // Fails if a second unconfirmed policy ends a session that only the first one denied, or prevents new
    // connections.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    lab.policy_on_trial(&denying(POLICY, "deny"));
    assert_eq!(dropped(lab.verdict(OUT, tcp(true, 4001, 80, SYN, 1, 0, 0))), DropReason::PolicyDeny);
    lab.wait_ms(2_000);
    lab.policy_on_trial(POLICY);
    lab.wait_ms(2_000);
    assert_eq!(data(&mut lab), Verdict::Transmit(IN));
    lab.connect(4001, 80);
}

#[test]
fn copies_wait_too_and_go_on_at_whoever_has_the_session_then() {
    // Fails if the owner's failure while confirmation is pending ends a session that the previous policy
    // permits, or if a replica forwards packets during that time.
    let mut c = EngineCluster::new(2);
    c.of(1).connect(4000, 80);
    c.wait_ms(1_000);
    [1, 2].into_iter().for_each(|node| c.of(node).policy_on_trial(&denying(POLICY, "deny")));
    for node in [1, 2] {
        assert_eq!(dropped(data(c.of(node))), DropReason::PolicyRevoked);
    }
    c.wait_ms(3_000);
    assert_eq!(c.counts(), [1, 1]);
    c.view(2, &[2]);
    c.of(2).wait_ms(3_000);
    c.of(2).policy(POLICY);
    assert_eq!(data(c.of(2)), Verdict::Transmit(IN));
    assert_eq!(c.fields()[1].len(), 1);
    // Confirming the policy ends the session everywhere.
    c.of(2).policy_on_trial(&denying(POLICY, "deny"));
    c.of(2).wait_ms(2_000);
    c.of(2).keep_policy();
    c.of(2).wait_ms(2_000);
    assert_eq!(c.of(2).sessions(), []);
}

#[test]
fn a_translated_flow_keeps_its_port_and_one_without_its_address_begins_anew() {
    // Fails if a flow resumes with a different public address or port, which its server would not recognize.
    // Also fails if a new NAT address in the unconfirmed policy is not used until the policy is confirmed.
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let (_, query) = udp_out(&mut lab, 4000);
    let before = left(&query).tuple;
    lab.policy_on_trial(&denying(&by_pool(), "deny"));
    assert_eq!(dropped(udp_out(&mut lab, 4000).0), DropReason::PolicyRevoked);
    lab.wait_ms(3_000);
    assert_ne!(lab.verdict(IN, between(&before.reversed(), 0, (0, 0))), Verdict::Transmit(OUT));
    lab.policy(&by_pool());
    assert_eq!(left(&udp_out(&mut lab, 4000).1).tuple, before);
    assert_eq!(lab.verdict(IN, between(&before.reversed(), 0, (0, 0))), Verdict::Transmit(OUT));

    lab.policy_on_trial(&by_pool().replace("10.2.0.100", "10.2.0.101"));
    lab.wait_ms(3_000);
    let (verdict, query) = udp_out(&mut lab, 4000);
    assert_eq!((verdict, left(&query).tuple.src), (Verdict::Transmit(IN), ip("10.2.0.101")));
}

#[test]
fn nothing_denied_goes_by_the_express_lane_during_a_trial() {
    // Fails if the XDP fast path forwards packets that the engine blocks, or if the flow is never offloaded
    // again after the rollback.
    let mut lab = EngineLab::new(POLICY, 1000);
    let lanes = ExpressMemory::of_test(1000);
    lab.engine.book.open_express(lanes);
    lab.engine.book.set_express_ports([OUT, IN].into_iter().collect());
    let tuple = crate::addr::Tuple {
        src: ip(CLIENT),
        dst: ip(SERVER),
        src_port: 4000,
        dst_port: 53,
        protocol: proto::UDP,
    };
    let talk = |lab: &mut EngineLab| {
        [lab.verdict(OUT, udp(true, 4000, 53, 10)), lab.verdict(IN, udp(false, 4000, 53, 10))]
    };
    assert_eq!(talk(&mut lab), [Verdict::Transmit(IN), Verdict::Transmit(OUT)]);
    assert!(lanes.forward(&tuple, 100, None));
    lab.policy_on_trial(&denying(POLICY, "deny"));
    for _ in 0..3 {
        assert_eq!(talk(&mut lab).map(dropped), [DropReason::PolicyRevoked; 2]);
        assert!(!lanes.forward(&tuple, 100, None));
        lab.wait_ms(1_000);
    }
    lab.policy(POLICY);
    assert_eq!(talk(&mut lab), [Verdict::Transmit(IN), Verdict::Transmit(OUT)]);
    assert!(lanes.forward(&tuple, 100, None));
}
