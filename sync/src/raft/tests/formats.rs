//! Tests for the cluster format in which members write, and for when they switch to a newer one.

use super::world::*;
use crate::cluster::*;
use crate::codec;
use crate::format::Format;
use crate::raft::*;
use ::raft::{GetEntriesContext, Storage as _};

fn founded_in(format: Format) -> ClusterState {
    let mut state = founded();
    state.format = format;
    state
}

/// Returns a three-member cluster founded by an older release.
fn old_cluster() -> RaftTestWorld {
    let mut world = RaftTestWorld::found(&founded_in(Format::FIRST));
    world.old_leaders = true;
    world.ticks(40);
    for (id, role) in [(N2, Role::Node), (N3, Role::Witness)] {
        world.join(id, role);
    }
    world.ticks(100);
    world.old_leaders = false;
    world
}

/// Returns the serialized proposals in a member's log.
fn written(world: &RaftTestWorld, id: NodeId) -> Vec<Vec<u8>> {
    let store = world.nodes[&id].store();
    let (first, last) = (store.first_index().unwrap(), store.last_index().unwrap());
    let entries = store.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap();
    entries.into_iter().map(|e| if e.context.is_empty() { e.data } else { e.context }).collect()
}

#[test]
fn the_format_is_raised_once_every_member_said_that_it_speaks_it() {
    // Fails if the format is raised when only a majority supports it, or if the members must all be reachable
    // at that moment.
    let mut world = old_cluster();
    let newest = Format::NEWEST;
    assert_eq!(world.state(N1).format, Format::FIRST);
    world.speaks = [(N1, newest), (N2, newest)].into();
    world.ticks(100);
    assert_eq!(world.state(N1).format, Format::FIRST, "nobody heard the third");
    world.speaks.insert(N3, Format::FIRST);
    world.ticks(100);
    assert_eq!(world.state(N1).format, Format::FIRST, "the third is of an older release");
    let old = world.state(N1).to_bytes();
    assert_eq!(old, codec::encode(world.state(N1)), "as the older release writes it");
    assert!(written(&world, N2).iter().all(|bytes| Format::open(bytes).unwrap().0 == Format::FIRST));

    // The third member reports support for the new format, then becomes unreachable before the leader checks.
    world.speaks.insert(N3, newest);
    world.cut.insert(N3);
    world.ticks(100);
    assert_eq!((world.state(N1).format, world.state(N2).format), (newest, newest));
    world.policy(0, "one");
    world.cut.clear();
    world.ticks(100);
    world.assert_equal();
    let last = written(&world, N3).pop().unwrap();
    assert_eq!(Format::open(&last).unwrap().0, newest);
    assert_eq!(
        ClusterState::from_bytes::<{ 1 << 20 }>(&world.state(N3).to_bytes()).unwrap(),
        *world.state(N3)
    );
    // A log with entries in both formats must be readable after a restart.
    world.crash(N3);
    world.ticks(100);
    world.assert_equal();
}

#[test]
fn a_node_that_joined_meanwhile_keeps_the_format_down() {
    // Fails if the membership is not checked when the command is applied. The new member could not read later
    // entries.
    let mut world = old_cluster();
    let spoken = [N1, N2, N3].map(|id| (id, Format::NEWEST)).into();
    assert_eq!(world.join(N4, Role::Node), Outcome::Admitted { node: N4 });
    let outcome = world.agree(Command::RaiseFormat { format: Format::NEWEST, spoken });
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    assert_eq!(world.state(N1).format, Format::FIRST);
}

#[test]
fn what_a_later_release_wrote_is_named_and_not_taken_for_damage() {
    let later = Format(Format::NEWEST.0 + 1);
    let mut store = MemoryStore::new();
    found(&mut store, &founded_in(later), 1).unwrap();
    let Err(ReplicaOpenError::Newer(newer)) = RaftMember::open(ReplicaConfig::new(N1, 1), store) else {
        panic!("opened, or taken for something else")
    };
    assert_eq!(newer.0, later);
}
