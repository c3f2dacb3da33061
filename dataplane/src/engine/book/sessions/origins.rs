//! Session counts per originating node, used to count each session in the cluster exactly once, at its owner.

use crate::session::owner::{Boot, ClusterView};
use crate::session::record::SessionId;
use arrayvec::ArrayVec;

/// Maximum number of node incarnations counted separately. Sessions of any further incarnations (if nodes
/// restart constantly) share one counter.
const BOOTS_MAX: usize = 64;

/// The session count of one node incarnation.
#[derive(Clone, Copy, Debug)]
struct Made {
    by: Boot,
    sessions: u32,
    /// Creation time of its newest session, in Unix seconds on the originating node's clock.
    newest_s: u64,
}

/// Session counts by the node incarnation that created the sessions.
#[derive(Debug, Default)]
pub(in crate::engine) struct Origins {
    made: ArrayVec<Made, BOOTS_MAX>,
    others: u32,
}

impl Origins {
    fn find(&mut self, id: SessionId) -> Option<usize> {
        let it = Boot { node: id.origin, boot: id.boot };
        self.made.iter().position(|made| made.by == it)
    }

    /// Counts a session that is added to the table.
    #[inline]
    pub(in crate::engine) fn enter(&mut self, id: SessionId) {
        let place = self.find(id).or_else(|| {
            let new = Made { by: Boot { node: id.origin, boot: id.boot }, sessions: 0, newest_s: 0 };
            match self.made.iter().position(|made| made.sessions == 0) {
                Some(free) => self.made[free] = new,
                None => self.made.try_push(new).ok()?,
            }
            self.find(id)
        });
        match place {
            Some(place) => {
                let made = &mut self.made[place];
                made.sessions += 1;
                made.newest_s = made.newest_s.max(id.made_s());
            }
            None => self.others += 1,
        }
    }

    /// Stops counting a session that is removed from the table.
    #[inline]
    pub(in crate::engine) fn leave(&mut self, id: SessionId) {
        match self.find(id).map(|place| &mut self.made[place].sessions) {
            Some(n) if *n > 0 => *n -= 1,
            _ => self.others = self.others.saturating_sub(1),
        }
    }

    /// Returns the number of sessions that this node owns. The sessions of a dead node are estimated as split
    /// evenly among the nodes that were running when they were created ([`ClusterView::owner`]). If there is
    /// no such node, they count for the node that started first.
    pub(in crate::engine) fn owned(&self, view: Option<&ClusterView>) -> u32 {
        let total = || self.made.iter().map(|made| made.sessions).sum::<u32>() + self.others;
        let Some(view) = view else { return total() };
        let owners = view.owners();
        let first = owners.iter().map(|owner| u64::from(owner.boot)).min().unwrap_or_default();
        let share = |left: u32, newest_s: u64| {
            let heirs = || owners.iter().filter(|owner| u64::from(owner.boot) <= newest_s.max(first));
            let (rank, heirs) = (heirs().position(|owner| *owner == view.me), heirs().count());
            rank.map_or(0, |rank| (left + (heirs - 1 - rank) as u32) / heirs as u32)
        };
        let of = |made: &Made| match owners.contains(&made.by) {
            true if made.by == view.me => made.sessions,
            true => 0,
            false => share(made.sessions, made.newest_s),
        };
        self.made.iter().map(of).sum::<u32>() + share(self.others, u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Now;

    #[test]
    fn each_session_is_counted_by_one_node() {
        // Fails if a dead node's sessions are counted by no node, or by every node.
        let boots = [1, 2, 3].map(|node| Boot { node, boot: 7 });
        let mut origins = Origins::default();
        for (boot, n) in boots.iter().zip([10, 5, 8]) {
            (0..n)
                .for_each(|counter| origins.enter(SessionId { origin: boot.node, boot: boot.boot, counter }));
        }
        origins.leave(SessionId { origin: 1, boot: 7, counter: 0 });
        assert_eq!(origins.owned(None), 22);
        let owned = |me: usize, alive: &[Boot]| {
            origins.owned(Some(&ClusterView::new(boots[me], [], alive.iter().copied(), 100)))
        };
        assert_eq!([owned(0, &boots), owned(1, &boots), owned(2, &boots)], [9, 5, 8]);
        assert_eq!([owned(0, &boots[..2]), owned(1, &boots[..2])], [9 + 4, 5 + 4]);
    }

    #[test]
    fn what_a_dead_node_left_counts_for_those_who_were_there() {
        // Fails if a node that started later is also counted as an owner of the dead node's sessions.
        let [dead, heir, late] = [(1, 100), (2, 110), (3, 900)].map(|(node, boot)| Boot { node, boot });
        let mut origins = Origins::default();
        for number in 0..20 {
            let counter = SessionId::counter_of(Now(50_000), number);
            origins.enter(SessionId { origin: dead.node, boot: dead.boot, counter });
        }
        let back = Boot { boot: 950, ..dead };
        let owned = |me: Boot, there: &[Boot]| {
            origins.owned(Some(&ClusterView::new(me, [], there.iter().copied(), 100)))
        };
        assert_eq!([heir, late, back].map(|me| owned(me, &[heir, late, back])), [20, 0, 0]);
        assert_eq!([late, back].map(|me| owned(me, &[late, back])), [20, 0]);
    }

    #[test]
    fn more_boots_than_places_are_counted_too() {
        let mut origins = Origins::default();
        let id = |boot| SessionId { origin: 1, boot, counter: 1 };
        (0..100).for_each(|boot| origins.enter(id(boot)));
        assert_eq!(origins.owned(None), 100);
        (0..100).for_each(|boot| origins.leave(id(boot)));
        assert_eq!(origins.owned(None), 0);
    }
}
