//! Tests for a policy that is awaiting confirmation (commit-confirm). A session that it denies forwards
//! nothing, resumes after a rollback, and ends once the policy is confirmed.

use super::nat::{packet_for_tuple, parse_output, pool_nat_policy, send_udp_query};
use super::replica::EngineCluster;
use super::*;
use crate::fastpath::FastPathMemory;
use crate::session::EndReason;

/// Returns `policy` with every permit action replaced by `action`.
fn replace_permits(policy: &str, action: &str) -> String {
    policy.replace("action = \"permit\"", &format!("action = \"{action}\""))
}

impl EngineLab {
    pub(super) fn set_unconfirmed_policy(&mut self, text: &str) {
        self.set_policy(text);
        let policy = self.engine.shard_state.policy().unwrap().clone();
        self.engine.set_unconfirmed_policy(policy);
    }

    /// Confirms the active policy.
    fn confirm_policy(&mut self) {
        let policy = self.engine.shard_state.policy().unwrap().clone();
        self.engine.set_policy(policy);
    }
}

fn send_data(lab: &mut EngineLab) -> Verdict {
    lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 100))
}

#[test]
fn denied_connection_stalls_until_confirm_or_rollback() {
    // Fails if the connection stays blocked after a rollback, forwards packets while confirmation is pending,
    // or survives the confirmation.
    for action in ["deny", "reject"] {
        for is_confirmed in [false, true] {
            let mut lab = EngineLab::new(POLICY, 1000);
            lab.connect(4000, 80);
            lab.set_unconfirmed_policy(&replace_permits(POLICY, action));
            for _ in 0..4 {
                assert_eq!(drop_reason(send_data(&mut lab)), DropReason::PolicyRevoked);
                // The waits add up to more than the session's idle timeout.
                lab.wait_ms(100_000);
            }
            assert!(lab.engine.forwarder.outbox().is_empty(), "{action}: an end was told that it is over");
            assert_eq!(lab.sessions().len(), 1);
            if is_confirmed {
                lab.confirm_policy();
                lab.wait_ms(3_000);
                assert_eq!(lab.sessions(), []);
                assert_eq!(
                    lab.engine.shard_state.counters().sessions_ended_by_reason[EndReason::Denied as usize],
                    1
                );
            } else {
                lab.set_policy(POLICY);
                assert_eq!(send_data(&mut lab), Verdict::Transmit(IN), "{action}");
            }
        }
    }
}

#[test]
fn second_unconfirmed_policy_keeps_permitted_sessions() {
    // Fails if a second unconfirmed policy ends a session that only the first one denied, or prevents new
    // connections.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    lab.set_unconfirmed_policy(&replace_permits(POLICY, "deny"));
    assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 4001, 80, SYN, 1, 0, 0))), DropReason::PolicyDeny);
    lab.wait_ms(2_000);
    lab.set_unconfirmed_policy(POLICY);
    lab.wait_ms(2_000);
    assert_eq!(send_data(&mut lab), Verdict::Transmit(IN));
    lab.connect(4001, 80);
}

#[test]
fn stalled_replica_resumes_on_new_owner() {
    // Fails if the owner's failure while confirmation is pending ends a session that the previous policy
    // permits, or if a replica forwards packets during that time.
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.wait_ms(1_000);
    [1, 2].into_iter().for_each(|node| c.node(node).set_unconfirmed_policy(&replace_permits(POLICY, "deny")));
    for node in [1, 2] {
        assert_eq!(drop_reason(send_data(c.node(node))), DropReason::PolicyRevoked);
    }
    c.wait_ms(3_000);
    assert_eq!(c.session_counts(), [1, 1]);
    c.set_view(2, &[2]);
    c.node(2).wait_ms(3_000);
    c.node(2).set_policy(POLICY);
    assert_eq!(send_data(c.node(2)), Verdict::Transmit(IN));
    assert_eq!(c.verified_fields()[1].len(), 1);
    // Confirming the policy ends the session everywhere.
    c.node(2).set_unconfirmed_policy(&replace_permits(POLICY, "deny"));
    c.node(2).wait_ms(2_000);
    c.node(2).confirm_policy();
    c.node(2).wait_ms(2_000);
    assert_eq!(c.node(2).sessions(), []);
}

#[test]
fn nat_mapping_survives_unless_address_changes() {
    // Fails if a flow resumes with a different public address or port, which its server would not recognize.
    // Also fails if a new NAT address in the unconfirmed policy is not used until the policy is confirmed.
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let (_, query) = send_udp_query(&mut lab, 4000);
    let before = parse_output(&query).tuple;
    lab.set_unconfirmed_policy(&replace_permits(&pool_nat_policy(), "deny"));
    assert_eq!(drop_reason(send_udp_query(&mut lab, 4000).0), DropReason::PolicyRevoked);
    lab.wait_ms(3_000);
    assert_ne!(lab.verdict(IN, packet_for_tuple(&before.reversed(), 0, (0, 0))), Verdict::Transmit(OUT));
    lab.set_policy(&pool_nat_policy());
    assert_eq!(parse_output(&send_udp_query(&mut lab, 4000).1).tuple, before);
    assert_eq!(lab.verdict(IN, packet_for_tuple(&before.reversed(), 0, (0, 0))), Verdict::Transmit(OUT));

    lab.set_unconfirmed_policy(&pool_nat_policy().replace("10.2.0.100", "10.2.0.101"));
    lab.wait_ms(3_000);
    let (verdict, query) = send_udp_query(&mut lab, 4000);
    assert_eq!((verdict, parse_output(&query).tuple.src), (Verdict::Transmit(IN), ip("10.2.0.101")));
}

#[test]
fn unconfirmed_deny_blocks_fastpath() {
    // Fails if the XDP fast path forwards packets that the engine blocks, or if the flow is never offloaded
    // again after the rollback.
    let mut lab = EngineLab::new(POLICY, 1000);
    let fastpath = FastPathMemory::for_test(1000);
    lab.engine.shard_state.attach_fastpath(fastpath);
    lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
    let tuple = crate::addr::Tuple {
        src: ip(CLIENT),
        dst: ip(SERVER),
        src_port: 4000,
        dst_port: 53,
        protocol: proto::UDP,
    };
    let exchange = |lab: &mut EngineLab| {
        [lab.verdict(OUT, udp(true, 4000, 53, 10)), lab.verdict(IN, udp(false, 4000, 53, 10))]
    };
    assert_eq!(exchange(&mut lab), [Verdict::Transmit(IN), Verdict::Transmit(OUT)]);
    assert!(fastpath.simulate_forward(&tuple, 100, None));
    lab.set_unconfirmed_policy(&replace_permits(POLICY, "deny"));
    for _ in 0..3 {
        assert_eq!(exchange(&mut lab).map(drop_reason), [DropReason::PolicyRevoked; 2]);
        assert!(!fastpath.simulate_forward(&tuple, 100, None));
        lab.wait_ms(1_000);
    }
    lab.set_policy(POLICY);
    assert_eq!(exchange(&mut lab), [Verdict::Transmit(IN), Verdict::Transmit(OUT)]);
    assert!(fastpath.simulate_forward(&tuple, 100, None));
}
