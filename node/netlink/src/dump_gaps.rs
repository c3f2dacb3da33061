//! Describes where a dump may have skipped routes.
//!
//! The kernel sends a dump in datagrams, and finds its place again by counting. A concurrent deletion therefore
//! makes it skip unrelated routes. Nothing is skipped within a datagram, so only the *gaps* from the last route of
//! one datagram to the first of the next are uncertain.

use ipnet::IpNet;

/// Orders the prefixes of one table and address family as a dump does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Position {
    is_v6: bool,
    table: u32,
    in_table: (u128, u8),
}

impl Position {
    const FIRST: Position = Position { is_v6: false, table: 0, in_table: (0, 0) };
    const LAST: Position = Position { is_v6: true, table: u32::MAX, in_table: (u128::MAX, u8::MAX) };

    pub(super) fn new(table: u32, prefix: IpNet) -> Position {
        let in_table: (u128, u8) = match prefix {
            // IPv4 prefixes with the same address share a leaf of the trie.
            IpNet::V4(net) => (net.network().to_bits().into(), 0),
            // An IPv6 prefix follows all prefixes that it contains.
            IpNet::V6(net) => (net.broadcast().to_bits(), 128 - net.prefix_len()),
        };
        Position { is_v6: prefix.addr().is_ipv6(), table, in_table }
    }
}

/// Sorted, disjoint and inclusive ranges of positions.
#[derive(Clone, Default, Debug)]
pub(super) struct Gaps(Vec<[Position; 2]>);

impl Gaps {
    pub(super) fn everything() -> Gaps {
        Gaps(vec![[Position::FIRST, Position::LAST]])
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn includes_ipv6(&self) -> bool {
        self.0.last().is_some_and(|[_, last]| last.is_v6)
    }

    /// Returns the gap that contains `position`.
    pub(super) fn find(&self, position: Position) -> Option<[Position; 2]> {
        self.overlapping([position; 2]).next()
    }

    pub(super) fn intersection(&self, other: &Gaps) -> Gaps {
        let common =
            |gap: [Position; 2]| other.overlapping(gap).map(move |it| [it[0].max(gap[0]), it[1].min(gap[1])]);
        Gaps(self.0.iter().copied().flat_map(common).collect())
    }

    fn overlapping(&self, [first, last]: [Position; 2]) -> impl Iterator<Item = [Position; 2]> {
        self.0[self.0.partition_point(|it| it[1] < first)..]
            .iter()
            .copied()
            .take_while(move |it| it[0] <= last)
    }

    pub(super) fn add(&mut self, gaps: impl IntoIterator<Item = [Position; 2]>) {
        self.0.extend(gaps);
        self.0.sort_unstable();
        self.0.dedup_by(|next, kept| {
            let overlaps: bool = next[0] <= kept[1];
            if overlaps {
                kept[1] = kept[1].max(next[1]);
            }
            overlaps
        });
    }

    pub(super) fn merge(&mut self, other: Gaps) {
        self.add(other.0);
    }
}

/// Follows the dump of one address family. The dump ends with the local table, where only a change of addresses
/// could hide a route. That causes another dump, so no gap follows the last datagram.
#[derive(Default)]
pub(super) struct GapFinder {
    /// The position of the last route, and the number of its datagram.
    last: Option<(Position, usize)>,
    pub(super) gaps: Vec<[Position; 2]>,
}

impl GapFinder {
    /// Returns false if the kernel repeats the route, as it does after a concurrent addition.
    pub(super) fn advance(&mut self, position: Position, datagram: usize) -> bool {
        match self.last {
            Some((_, last_datagram)) if last_datagram == datagram => {}
            Some((last, _)) if last.table != position.table => self.gaps.extend([
                [last, Position { in_table: Position::LAST.in_table, ..last }],
                [Position { in_table: Position::FIRST.in_table, ..position }, position],
            ]),
            Some((last, _)) if position < last => return false,
            Some((last, _)) => self.gaps.push([last, position]),
            None => {}
        }
        self.last = Some((position, datagram));
        true
    }
}
