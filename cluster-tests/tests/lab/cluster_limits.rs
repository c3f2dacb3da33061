//! Tests that a policy beyond the nodes' limits is not committed, and that replaced policies release their
//! resources.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::WAIT_TIMEOUT;
use crate::common::admission::{Admission, HEAVY_LOAD};
use crate::common::cluster::{
    apply_policy, cluster_view, numbered_policy, sha256, start_cluster, wait_members_converged,
};

/// Returns the default policy plus one rule for each of `timeouts`.
fn policy_with_timeouts(timeouts: std::ops::Range<u32>) -> String {
    let mut text = DEFAULT_POLICY.to_owned();
    for n in timeouts {
        let _ = writeln!(
            text,
            "[[rule]]\nname = \"r{n}\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"{}\"\ndestination = \"any\"\n\
             application = \"any\"\nsession_ttl = {n}\naction = \"permit\"",
            Ipv4Addr::from((11 << 24) + n)
        );
    }
    text
}

/// Returns the default policy plus 200 address sets that overlap in many different ways, each used by
/// hundreds of rules.
fn policy_with_overlapping_sets() -> String {
    const SET_COUNT: u32 = 200;
    let mut text = DEFAULT_POLICY.to_owned();
    let mut rng_state = 1_u32;
    let mut random_below = |bound: u32| {
        rng_state = rng_state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (rng_state >> 8) % bound
    };
    let mut sets = vec![Vec::new(); SET_COUNT as usize];
    for n in 0..90_000 {
        for _ in 0..3 {
            sets[random_below(SET_COUNT) as usize].push(Ipv4Addr::from((1 << 24) + n).to_string());
        }
    }
    for (n, prefixes) in sets.into_iter().enumerate() {
        let _ = writeln!(text, "[[address_set]]\nname=\"s{n}\"\nprefixes={prefixes:?}");
    }
    for n in 0..16_000 {
        let mut random_sets = || format!("{:?}", [(); 8].map(|()| format!("s{}", random_below(SET_COUNT))));
        let (source, destination) = (random_sets(), random_sets());
        let _ = writeln!(
            text,
            "[[rule]]\nname=\"r{n}\"\nfrom=\"outside\"\nto=\"inside\"\nsource={source}\ndestination={destination}\n\
             application=\"any\"\naction=\"permit\""
        );
    }
    text
}

/// Fails if an unenforceable policy is committed, if the error suggests no fix, or if many policy changes
/// force a restart.
#[lab_test]
fn policy_limits_reject_excess_and_reclaim_ids() {
    let _admission = Admission::for_load(HEAVY_LOAD / 2);
    let lab = start_cluster("limits", 2, false, |_| ());
    let address = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
    check_echo(&mut stream, b"before", WAIT_TIMEOUT).unwrap();
    let active_policy = numbered_policy(1);
    let first_revision = apply_policy(lab.member(1), &active_policy, &[]).unwrap();

    let too_long = format!("{DEFAULT_POLICY}{}", "# a comment\n".repeat(1 << 20));
    for (limit, text) in [
        ("8000 different", policy_with_timeouts(1..8_100)),
        ("256 MiB", policy_with_overlapping_sets()),
        ("8388608", too_long),
    ] {
        let refused = apply_policy(lab.member(2), &text, &[]).expect_err(limit);
        assert!(matches!(refused.code, Some(1 | 2)), "{refused:?}");
        assert!(refused.stderr.contains(limit) && refused.stderr.contains("help: "), "{refused:?}");
        for node in lab.members() {
            let policy = &cluster_view(node).unwrap()["policy"];
            assert_eq!(
                (&policy["agreed_revision"], &policy["enforced_sha256"]),
                (&first_revision.into(), &sha256(&active_policy).into())
            );
        }
    }

    // In total, these policies use more timeouts and rules than a node has IDs for.
    const TIMEOUTS_PER_POLICY: u32 = 7_900;
    for n in 0..10 {
        let revision = apply_policy(
            lab.member(1 + n % 2),
            &policy_with_timeouts(1 + n * TIMEOUTS_PER_POLICY..1 + (n + 1) * TIMEOUTS_PER_POLICY),
            &[],
        )
        .unwrap();
        assert_eq!(revision, first_revision + n + 1);
        wait_members_converged(&lab, &[1, 2]);
    }
    check_echo(&mut stream, b"after", WAIT_TIMEOUT).unwrap();
    for node in lab.members() {
        let sessions = node.sessions(&["--local"]).unwrap();
        assert!(sessions.iter().any(|it| it["policy"] == "outside/inside/client-to-server"), "{sessions:?}");
    }
}
