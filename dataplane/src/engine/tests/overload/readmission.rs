//! Tests that a rule with `tcp_checks = false` does not readmit a denied or cleared connection in reverse.

use super::*;

/// The resets of this many connections exceed both the outbox and the rate limit.
const CONNECTIONS: u16 = 600;

fn lab_with_connections(policy: &str, client: &str, server: &str) -> EngineLab {
    let mut lab = overload_lab(policy, 4_000);
    (0..CONNECTIONS).for_each(|n| lab.open_flow(&http_flow(client, server, n)).unwrap());
    lab
}

fn sessions_and_resets(lab: &EngineLab) -> (u32, u64) {
    (lab.used_slots(), lab.engine.shard_state.counters.resets_sent)
}

#[test]
fn denial_resets_only_what_would_be_readmitted() {
    for (unchecked_rule, is_unconfirmed, expected) in
        [("other", false, (0, 1_200)), ("web", false, (0, 0)), ("other", true, (600, 0))]
    {
        let policy = add_keys(&policy_with(""), unchecked_rule, "tcp_checks = false");
        let mut lab = lab_with_connections(&policy, VISITOR, WEB_SERVER);
        let denial = "[[rule]]\nname = 'no'\nfrom = 'outside'\nto = 'inside'\nsource = 'any'\ndestination = 'any'\n\
                      application = 'any'\naction = 'deny'\n";
        lab.set_policy(&format!("{denial}{policy}"));
        lab.engine.shard_state.activation.is_unconfirmed = is_unconfirmed;
        for _ in 0..40 {
            lab.wait_ms(1_000);
            lab.engine.forwarder.outbox().clear();
        }
        assert_eq!(sessions_and_resets(&lab), expected, "{unchecked_rule} {is_unconfirmed}");
    }
}

#[test]
fn clear_resets_only_what_would_be_readmitted() {
    for (nat, client, server, resets) in [
        ("", OFFICE_HOST, REMOTE_SERVER, 1_200),
        (SOURCE_NAT, OFFICE_HOST, REMOTE_SERVER, 0),
        (DESTINATION_NAT, VISITOR, PUBLIC_WEB_ADDRESS, 1_200),
    ] {
        let mut lab =
            lab_with_connections(&add_keys(&policy_with(nat), "other", "tcp_checks = false"), client, server);
        let (Engine { forwarder, shard_state, .. }, mut next) = (&mut lab.engine, Some(0));
        while let Some(cursor) = next {
            next = forwarder.clear_sessions(shard_state, cursor, 1_024, &SessionFilter::default(), lab.now).0;
            forwarder.outbox().clear();
        }
        assert_eq!(sessions_and_resets(&lab), (0, resets), "{nat}");
    }
}
