//! A client and a server that keep trying, and record what they experience.

use super::world::World;
use super::*;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Kind {
    Tcp,
    Udp,
    OneWay,
}

#[derive(Debug)]
pub(super) struct Conversation {
    pub(super) kind: Kind,
    pub(super) from: Neighbour,
    pub(super) sent: Tuple,
    pub(super) due_at_ms: u64,
    pause_ms: u64,
    /// The tuple of an established connection at its server, and the bytes that it has acknowledged.
    connection: Option<(Tuple, u32)>,
    /// True if the last attempt succeeded.
    pub(super) works: bool,
    /// The line by which the last attempt left.
    pub(super) line: Option<Neighbour>,
    pub(super) answered_on: Option<Neighbour>,
    pub(super) reset_at_ms: Option<u64>,
}

impl Conversation {
    pub(super) fn new(kind: Kind, from: Neighbour, sent: Tuple, due_at_ms: u64) -> Conversation {
        Conversation {
            kind,
            from,
            sent,
            due_at_ms,
            pause_ms: 0,
            connection: None,
            works: false,
            line: None,
            answered_on: None,
            reset_at_ms: None,
        }
    }

    /// Sends a request, or repeats the last one if it has had no reply.
    pub(super) fn attempt(&mut self, world: &mut World) {
        self.line = None;
        self.works = self.reset_at_ms.is_none() && self.exchange(world).is_some();
        let backs_off = self.kind == Kind::Tcp && !self.works;
        self.pause_ms = if backs_off { (2 * self.pause_ms).clamp(1_000, 4_000) } else { 0 };
        self.due_at_ms += self.pause_ms.max(1_000);
    }

    fn exchange(&mut self, world: &mut World) -> Option<()> {
        let [request, reply] = self
            .connection
            .map_or(OPENING, |(_, bytes)| [(ACK | PSH, 1001 + bytes, 5001), (ACK, 5001, 1002 + bytes)]);
        let (to, received) = self.carry(world, self.from, self.sent, request)?;
        if self.kind == Kind::OneWay {
            return Some(());
        }
        self.connection.is_none_or(|(tuple, _)| tuple == received).then_some(())?;
        self.carry(world, to, received.reversed(), reply).filter(|(_, it)| *it == self.sent.reversed())?;
        self.answered_on = self.line;
        if self.kind == Kind::Tcp {
            if self.connection.is_none() {
                self.carry(world, self.from, self.sent, ESTABLISHED[0]);
            }
            self.connection = Some((received, self.connection.map_or(0, |(_, bytes)| bytes + 1)));
        }
        Some(())
    }

    fn carry(
        &mut self,
        world: &mut World,
        from: Neighbour,
        tuple: Tuple,
        segment: Segment,
    ) -> Option<(Neighbour, Tuple)> {
        (!world.is_dead(from)).then_some(())?;
        let (to, sent) = world.forward(from, tuple, segment)?;
        if to != Lan {
            self.line = Some(to);
        }
        (to == Lan || world.delivers(to, sent.src, sent.dst)).then_some((to, sent))
    }
}
