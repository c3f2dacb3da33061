//! Tests for the cluster format in which members write, and for when they switch to a newer one.

use super::harness::*;
use crate::cluster::*;
use crate::format::Format;
use crate::raft::*;
use ::raft::{GetEntriesContext, Storage as _};

fn initial_state_in_format(format: Format) -> ClusterState {
    let mut state = initial_state();
    state.format = format;
    state
}

/// Returns a three-member cluster whose store is in `format`.
fn cluster_in_format(format: Format) -> RaftTestCluster {
    let mut cluster = RaftTestCluster::from_state(&initial_state_in_format(format));
    cluster.simulates_old_leaders = true;
    cluster.run_ticks(40);
    for (id, role) in [(N2, Role::Node), (N3, Role::Witness)] {
        cluster.join(id, role);
    }
    cluster.run_ticks(100);
    cluster.simulates_old_leaders = false;
    cluster
}

/// Returns the serialized proposals in a member's log.
fn logged_proposals(cluster: &RaftTestCluster, id: NodeId) -> Vec<Vec<u8>> {
    let store = cluster.nodes[&id].store();
    let (first, last) = (store.first_index().unwrap(), store.last_index().unwrap());
    let entries = store.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap();
    entries.into_iter().map(|e| if e.context.is_empty() { e.data } else { e.context }).collect()
}

/// Fails if the format is raised when only a majority supports it, if the members must all be reachable at that moment,
/// or if an entry is written in a newer format before that.
#[test]
fn format_is_raised_once_all_support_it() {
    [Format::FIRST, Format::PREVIOUS].into_iter().for_each(check_format_is_raised_from);
}

fn check_format_is_raised_from(stored: Format) {
    let mut cluster = cluster_in_format(stored);
    let newest = Format::NEWEST;
    assert_eq!(cluster.state(N1).format, stored);
    cluster.supported_formats = [(N1, newest), (N2, newest)].into();
    cluster.run_ticks(100);
    assert_eq!(cluster.state(N1).format, stored, "nobody heard the third");
    cluster.supported_formats.insert(N3, stored);
    cluster.run_ticks(100);
    assert_eq!(cluster.state(N1).format, stored, "the third supports nothing newer");
    // The third member may forward a change to this leader, and must be able to read the entry.
    cluster.apply_policy(0, "one");
    for bytes in logged_proposals(&cluster, N2).into_iter().filter(|it| !it.is_empty()) {
        assert_eq!(Format::parse_header(&bytes).unwrap().0, stored);
    }
    assert_eq!(Format::parse_header(&cluster.state(N1).to_bytes()).unwrap().0, stored);

    // The third member reports support for the new format, then becomes unreachable before the leader checks.
    cluster.supported_formats.insert(N3, newest);
    cluster.isolated.insert(N3);
    cluster.run_ticks(100);
    assert_eq!((cluster.state(N1).format, cluster.state(N2).format), (newest, newest));
    cluster.apply_policy(1, "two");
    cluster.isolated.clear();
    cluster.run_ticks(100);
    cluster.assert_converged();
    let last = logged_proposals(&cluster, N3).pop().unwrap();
    assert_eq!(Format::parse_header(&last).unwrap().0, newest);
    assert_eq!(
        ClusterState::from_bytes::<{ 1 << 20 }>(&cluster.state(N3).to_bytes()).unwrap(),
        *cluster.state(N3)
    );
    // A log with entries in both formats must be readable after a restart.
    cluster.crash_and_restart(N3);
    cluster.run_ticks(100);
    cluster.assert_converged();
}

#[test]
fn concurrent_join_blocks_format_upgrade() {
    // Fails if the membership is not checked when the command is applied. The new member could not read later
    // entries.
    let mut cluster = cluster_in_format(Format::PREVIOUS);
    let supported = [N1, N2, N3].map(|id| (id, Format::NEWEST)).into();
    assert_eq!(cluster.join(N4, Role::Node), Outcome::Admitted { node: N4 });
    let outcome =
        cluster.commit(Command::RaiseFormat { format: Format::NEWEST, newest_format_by_member: supported });
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    assert_eq!(cluster.state(N1).format, Format::PREVIOUS);
}

#[test]
fn newer_format_is_not_reported_as_corruption() {
    let later = Format(Format::NEWEST.0 + 1);
    let mut store = MemoryStore::new();
    bootstrap_store(&mut store, &initial_state_in_format(later), 1).unwrap();
    let Err(RaftOpenError::NewerFormat(newer)) = RaftMember::open(RaftConfig::new(N1, 1), store) else {
        panic!("opened, or taken for something else")
    };
    assert_eq!(newer.0, later);
}
