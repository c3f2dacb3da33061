//! Tests that a policy beyond the nodes' limits is not committed, and that replaced policies release their
//! resources.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{TcpEcho, connect, exchange};

use crate::common::PATIENCE;
use crate::common::cluster::{apply, cluster, numbered_policy, sha256, view, wait_agreed};

/// Returns the default policy plus one rule for each of `timeouts`.
fn with_timeouts(timeouts: std::ops::Range<u32>) -> String {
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
fn with_overlaps() -> String {
    const SETS: u32 = 200;
    let mut text = DEFAULT_POLICY.to_owned();
    let mut state = 1_u32;
    let mut draw = |end: u32| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 8) % end
    };
    let mut sets = vec![Vec::new(); SETS as usize];
    for n in 0..90_000 {
        for _ in 0..3 {
            sets[draw(SETS) as usize].push(Ipv4Addr::from((1 << 24) + n).to_string());
        }
    }
    for (n, prefixes) in sets.into_iter().enumerate() {
        let _ = writeln!(text, "[[address_set]]\nname=\"s{n}\"\nprefixes={prefixes:?}");
    }
    for n in 0..16_000 {
        let mut some = || format!("{:?}", [(); 8].map(|()| format!("s{}", draw(SETS))));
        let (source, destination) = (some(), some());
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
fn what_cannot_be_enforced_is_not_agreed_on_and_old_policies_make_room() {
    let lab = cluster("limits", 2, false, |_| ());
    let address = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    let mut stream = connect(&lab.client(), address, PATIENCE).unwrap();
    exchange(&mut stream, b"before", PATIENCE).unwrap();
    let in_force = numbered_policy(1);
    let first = apply(lab.at(1), &in_force, &[]).unwrap();

    let too_long = format!("{DEFAULT_POLICY}{}", "# a comment\n".repeat(1 << 20));
    for (limit, text) in
        [("8000 different", with_timeouts(1..8_100)), ("256 MiB", with_overlaps()), ("8388608", too_long)]
    {
        let refused = apply(lab.at(2), &text, &[]).expect_err(limit);
        assert!(matches!(refused.code, Some(1 | 2)), "{refused:?}");
        assert!(refused.said.contains(limit) && refused.said.contains("help: "), "{refused:?}");
        for node in lab.members() {
            let policy = &view(node).unwrap()["policy"];
            assert_eq!(
                (&policy["agreed_revision"], &policy["enforced_sha256"]),
                (&first.into(), &sha256(&in_force).into())
            );
        }
    }

    // In total, these policies use more timeouts and rules than a node has IDs for.
    const STEP: u32 = 7_900;
    for n in 0..10 {
        let revision =
            apply(lab.at(1 + n % 2), &with_timeouts(1 + n * STEP..1 + (n + 1) * STEP), &[]).unwrap();
        assert_eq!(revision, first + n + 1);
        wait_agreed(&lab, &[1, 2]);
    }
    exchange(&mut stream, b"after", PATIENCE).unwrap();
    for node in lab.members() {
        let sessions = node.sessions(&["--local"]).unwrap();
        assert!(sessions.iter().any(|it| it["policy"] == "outside/inside/client-to-server"), "{sessions:?}");
    }
}
