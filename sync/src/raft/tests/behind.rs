//! Tests for members that return after an absence: what the leader sends them, and how it handles lost
//! messages.

use super::world::*;
use crate::cluster::*;
use crate::raft::*;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use std::collections::VecDeque;

/// Messages of at least this many bytes are sent separately from the short ones.
const LONG: usize = 64 << 10;

/// A simulated slow path that delivers large messages one at a time and in order, like the transport between
/// members.
struct Road {
    waiting: VecDeque<Vec<u8>>,
    room: usize,
    /// The number of ticks needed to deliver one large message.
    ticks: u32,
    /// The number of log entries submitted for sending, including retransmissions.
    entries: usize,
    lost: usize,
}

impl RaftTestWorld {
    fn other(&self) -> NodeId {
        [N1, N2].into_iter().find(|id| *id != self.leader()).unwrap()
    }

    /// Delivers all pending messages, except those to node `to` that must queue on `road`.
    fn deliver_by(&mut self, to: NodeId, road: &mut Road) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.drive(id);
        }
        while let Some((from, at, message)) = self.wire.pop_front() {
            // Apply the same ordering rules as the real transport. See `Follows`.
            let behind = message.len() >= LONG || !road.waiting.is_empty();
            let follows = if at == to && behind { follows(&message) } else { Follows::Nothing };
            if follows == Follows::Commit {
                continue;
            }
            if follows == Follows::Log {
                road.entries += Message::decode(&message[..]).unwrap().entries.len();
                if road.waiting.len() < road.room {
                    road.waiting.push_back(message);
                } else {
                    road.lost += 1;
                    self.nodes.get_mut(&from).unwrap().report_lost(to, &message);
                }
                continue;
            }
            let _ = self.nodes.get_mut(&at).unwrap().step(&message, from);
            self.drive(at);
        }
    }

    fn kinds_to(&mut self, to: NodeId, ticks: u32) -> Vec<MessageType> {
        let mut kinds = Vec::new();
        for _ in 0..ticks {
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                self.nodes.get_mut(&id).unwrap().tick();
                self.drive(id);
            }
            while let Some((from, at, message)) = self.wire.pop_front() {
                if at == to {
                    let message = Message::decode(&message[..]).unwrap();
                    kinds.extend((!message.entries.is_empty()).then_some(MessageType::MsgAppend));
                    kinds.extend(message.snapshot.is_some().then_some(MessageType::MsgSnapshot));
                }
                let _ = self.nodes.get_mut(&at).unwrap().step(&message, from);
                self.drive(at);
            }
        }
        kinds
    }
}

fn long_text(n: u32, bytes: usize) -> String {
    format!("{n} {}", "x".repeat(bytes))
}

#[test]
fn a_member_that_returns_far_behind_is_not_sent_the_same_again_and_again() {
    // Fails if more messages can be in flight than the transport can queue, or if short messages overtake
    // long ones. A lost or rejected message is retransmitted along with everything after it.
    const ENTRIES: u32 = 60;
    let mut world = RaftTestWorld::of(3);
    let back = world.other();
    world.cut.insert(back);
    for n in 0..ENTRIES {
        world.policy(n, &long_text(n, 600 << 10));
    }
    world.cut.clear();
    let leader = world.leader();
    let mut road = Road { waiting: VecDeque::new(), room: 4 * INFLIGHT, ticks: 4, entries: 0, lost: 0 };
    for tick in 0..2_000 {
        for node in world.nodes.values_mut() {
            node.tick();
        }
        world.deliver_by(back, &mut road);
        if tick % road.ticks == 0
            && let Some(message) = road.waiting.pop_front()
        {
            let _ = world.nodes.get_mut(&back).unwrap().step(&message, leader);
            world.deliver_by(back, &mut road);
        }
    }
    println!("{} entries sent, {} messages lost", road.entries, road.lost);
    world.assert_equal();
    assert_eq!(road.lost, 0);
    assert!(road.entries < 2 * ENTRIES as usize, "{} for {ENTRIES}", road.entries);
}

#[test]
fn a_log_of_long_entries_is_short_in_memory_and_who_is_behind_it_gets_a_snapshot() {
    let mut world = RaftTestWorld::of(3);
    world.bytes = 1 << 20;
    for id in [N1, N2, N3] {
        world.crash(id);
    }
    world.ticks(60);
    let back = world.other();
    let mut sent_after = |entries: u32| {
        world.cut.insert(back);
        for _ in 0..entries {
            let base = world.state(world.leader()).policy.in_force().map_or(0, |r| r.number);
            world.policy(base, &long_text(base, 200 << 10));
        }
        world.cut.clear();
        let kinds = world.kinds_to(back, 40);
        world.assert_equal();
        kinds
    };
    let few = sent_after(3);
    assert!(few.contains(&MessageType::MsgAppend) && !few.contains(&MessageType::MsgSnapshot), "{few:?}");
    // Fails if the log retains a fixed number of entries regardless of their size.
    assert!(sent_after(9).contains(&MessageType::MsgSnapshot));
}

#[test]
fn a_short_snapshot_that_did_not_leave_is_sent_again_soon() {
    // Fails if only large messages are recognized as snapshots. This small snapshot would be considered lost
    // only after ten election timeouts.
    let mut world = RaftTestWorld::of(3);
    world.token(N4, Role::Node);
    world.open(N4, MemoryStore::new());
    let leader = world.leader();
    let redeem = world.redeem(N4);
    world.propose(leader, redeem);
    let mut lost = 0;
    for _ in 0..20 {
        for node in world.nodes.values_mut() {
            node.tick();
        }
        for id in world.nodes.keys().copied().collect::<Vec<_>>() {
            world.drive(id);
        }
        while let Some((from, at, message)) = world.wire.pop_front() {
            let is_snapshot = Message::decode(&message[..]).unwrap().snapshot.is_some();
            if is_snapshot && lost == 0 {
                assert!(message.len() < LONG);
                lost += 1;
                world.nodes.get_mut(&from).unwrap().report_lost(at, &message);
                continue;
            }
            let _ = world.nodes.get_mut(&at).unwrap().step(&message, from);
            world.drive(at);
        }
    }
    assert_eq!(lost, 1);
    assert!(world.nodes[&N4].state().is_some());
}
