//! The dataplane's view of redundancy groups: the virtual addresses, and the groups for which this node is
//! active.
//!
//! The active node is chosen elsewhere, many times per second. Engines poll the result here and are not
//! notified. They answer ARP, neighbour discovery and ping for a virtual address only while this node is
//! active for the group and the lease is valid. A process that was paused resumes with an expired lease, so
//! it stays silent until it has received heartbeats from its peers again.
//!
//! In the other direction, engines probe the network segments for a group's addresses on request, and record
//! here what they observe.

use crate::addr::{Addr, Mac};
use crate::route::PortId;
use crate::time::Now;
use ipnet::Ipv6Net;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
pub use tidegate_rules::{ADDRESSES_MAX, GROUPS_MAX, GroupId};

/// A virtual address. Only the active node of its redundancy group answers for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VirtualAddress {
    pub group: GroupId,
    /// The interface on which hosts use the address.
    pub port: PortId,
    pub address: Addr,
}

/// Router advertisement settings for one interface. The advertisements offer a group's link-local address as
/// the default gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advertised {
    pub group: GroupId,
    pub port: PortId,
    /// The link-local source address of the advertisements.
    pub source: Addr,
    /// Prefixes that hosts may use for address autoconfiguration.
    pub prefixes: Vec<Ipv6Net>,
    /// Prefixes recently removed from the interface. They are advertised as deprecated, so that hosts do not
    /// use them for new connections.
    pub over: Vec<Ipv6Net>,
}

/// The active policy's virtual addresses on this node's interfaces. Immutable: an update replaces the entire
/// value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VirtualAddresses {
    /// Contains no duplicates.
    pub addresses: Vec<VirtualAddress>,
    /// The interfaces on which router advertisements are sent.
    pub advertised: Vec<Advertised>,
}

/// `ff02::2`, the destination of router solicitations.
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

impl VirtualAddresses {
    /// Returns, per interface, the destination addresses whose packets must reach the workers: the virtual
    /// addresses, and `ff02::2` if the interface sends router advertisements.
    pub fn by_port(&self) -> BTreeMap<PortId, BTreeSet<IpAddr>> {
        let addresses = self.addresses.iter().map(|entry| (entry.port, entry.address.to_ip()));
        let routers = self.advertised.iter().map(|router| (router.port, IpAddr::V6(ALL_ROUTERS)));
        let mut by_port: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (port, address) in addresses.chain(routers) {
            by_port.entry(port).or_default().insert(address);
        }
        by_port
    }
}

/// Special value in `Holding::turns`: this node is not active for the group, and no other node will take
/// over.
const RETIRED: u32 = u32::MAX;

/// Maximum number of peer MAC addresses to remember, across all peers and their interfaces.
const MACS_MAX: usize = 64;
/// An ARP reply or neighbour advertisement counts as the answer to this node's probe for a group's addresses
/// if it arrives within this time.
const ANSWER_MS: u64 = 1_000;

/// Timestamps of the latest events on a group's network segments. Each is stored as milliseconds plus one; 0
/// means never.
#[derive(Debug, Default)]
struct SeenOnSegments {
    asked: AtomicU64,
    claimed: AtomicU64,
    announced: AtomicU64,
    answered: AtomicU64,
}

fn note(moment: &AtomicU64, now: Now) {
    moment.store(now.0 + 1, Ordering::Release);
}

fn noted(moment: &AtomicU64) -> Option<Now> {
    moment.load(Ordering::Acquire).checked_sub(1).map(Now)
}

/// The latest evidence from a group's network segments about which node answers for its addresses.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SegmentSigns {
    /// When another node last claimed one of the addresses.
    pub claimed: Option<Now>,
    /// When another node last claimed one of the addresses as the source of a request, such as a gratuitous
    /// ARP request. Gratuitous ARP replies and unsolicited neighbour advertisements do not update this time.
    pub announced: Option<Now>,
    /// When a standby's probe for the group's addresses was last answered: another node's probe by this node,
    /// or this node's probe by another.
    pub answered: Option<Now>,
}

/// Records the redundancy groups for which this node is active. Shared between all engines and the one thread
/// that makes failover decisions.
#[derive(Debug)]
pub struct Holding {
    /// Number of the latest probe request, indexed by group. Each change requests a probe for the group's
    /// addresses.
    questions: [AtomicU32; 256],
    heard: [SeenOnSegments; 256],
    /// MAC addresses of peers, learned only while heartbeats from peers are arriving. 0 marks a free slot.
    macs: [AtomicU64; MACS_MAX],
    hears_others: AtomicBool,
    /// True if no other node can be active for the same groups as this node.
    is_sure: AtomicBool,
    /// Activation number, indexed by group; 0 or `RETIRED` if this node is not active. A new number makes the
    /// engines announce the group's addresses again.
    turns: [AtomicU32; 256],
    /// Expiry time of the lease, which the failover thread renews while it runs. From then on, the engines
    /// answer for no virtual address.
    until_ms: AtomicU64,
}

impl Default for Holding {
    fn default() -> Self {
        Holding {
            questions: [const { AtomicU32::new(0) }; 256],
            heard: std::array::from_fn(|_| SeenOnSegments::default()),
            macs: [const { AtomicU64::new(0) }; MACS_MAX],
            hears_others: AtomicBool::new(false),
            is_sure: AtomicBool::new(false),
            turns: [const { AtomicU32::new(0) }; 256],
            until_ms: AtomicU64::new(0),
        }
    }
}

impl Holding {
    /// Marks this node as active for the group. `turn` distinguishes this activation from others, and is
    /// clamped to `1..=u32::MAX - 1`.
    pub fn hold(&self, group: GroupId, turn: u32) {
        self.turns[usize::from(group.0)].store(turn.clamp(1, RETIRED - 1), Ordering::Release);
    }

    /// Deactivates a group that no node will take over. The engines then advertise to hosts that its routers
    /// are gone (RFC 4861 section 6.2.5).
    ///
    /// Must not be used for a failover: the new active node uses the same address, so hosts would lose their
    /// gateway.
    pub fn retire(&self, group: GroupId) {
        self.turns[usize::from(group.0)].store(RETIRED, Ordering::Release);
    }

    /// Returns true if the group is retired and the lease is still valid.
    pub(crate) fn is_retired(&self, group: GroupId, now: Now) -> bool {
        self.turns[usize::from(group.0)].load(Ordering::Acquire) == RETIRED && self.is_leased(now)
    }

    fn is_leased(&self, now: Now) -> bool {
        now.0 < self.until_ms.load(Ordering::Acquire)
    }

    /// Deactivates the group without notifying hosts. The node that takes over announces the addresses.
    pub fn let_go(&self, group: GroupId) {
        self.turns[usize::from(group.0)].store(0, Ordering::Release);
    }

    /// Sets the lease: the engines may answer for this node's active groups until `until`.
    pub fn renew(&self, until: Now) {
        self.until_ms.store(until.0, Ordering::Release);
    }

    /// Requests that the engines probe the segments for the group's addresses, once per `number`. Returns
    /// true if `number` differs from that of the previous request.
    pub fn ask(&self, group: GroupId, number: u32) -> bool {
        self.questions[usize::from(group.0)].swap(number, Ordering::AcqRel) != number
    }

    pub(crate) fn question(&self, group: GroupId) -> u32 {
        self.questions[usize::from(group.0)].load(Ordering::Acquire)
    }

    /// Records whether heartbeats from peers are arriving. While they are, a host that sends or answers
    /// probes for the virtual addresses is assumed to be a peer.
    pub fn hear_others(&self, hears: bool) {
        self.hears_others.store(hears, Ordering::Release);
    }

    /// Records whether it is certain that no other node is active for the same groups as this node.
    pub fn be_sure(&self, is_sure: bool) {
        self.is_sure.store(is_sure, Ordering::Release);
    }

    pub(crate) fn is_sure(&self) -> bool {
        self.is_sure.load(Ordering::Acquire)
    }

    /// Returns the latest observations from the group's network segments.
    pub fn signs(&self, group: GroupId) -> SegmentSigns {
        let heard = &self.heard[usize::from(group.0)];
        SegmentSigns {
            claimed: noted(&heard.claimed),
            announced: noted(&heard.announced),
            answered: noted(&heard.answered),
        }
    }

    /// Records that a probe for the group's addresses was sent.
    pub(crate) fn asked(&self, group: GroupId, now: Now) {
        note(&self.heard[usize::from(group.0)].asked, now);
    }

    /// Records that this node answered a probe (a request without a source address) for one of the group's
    /// addresses. Ignored unless `asker` is considered a peer, that is, a standby.
    pub(crate) fn answered(&self, group: GroupId, asker: Mac, now: Now) {
        if self.is_node(asker, true) {
            note(&self.heard[usize::from(group.0)].answered, now);
        }
    }

    /// Records that `mac` claimed one of the group's addresses. `is_unasked` is true if the address was the
    /// source of an ARP request or neighbour solicitation, and false for any reply or advertisement. Ignored
    /// unless `mac` is considered a peer.
    pub(crate) fn claimed(&self, group: GroupId, mac: Mac, is_unasked: bool, now: Now) {
        let heard = &self.heard[usize::from(group.0)];
        let is_answer = !is_unasked && noted(&heard.asked).is_some_and(|at| now.since(at) < ANSWER_MS);
        if !self.is_node(mac, is_answer) {
            return;
        }
        note(&heard.claimed, now);
        if is_unasked {
            note(&heard.announced, now);
        } else if is_answer {
            note(&heard.answered, now);
        }
    }

    /// Returns true if `mac` is considered to belong to a peer. Until a peer address has been learned, every
    /// address is.
    ///
    /// The caller sets `may_learn` if `mac` sent or answered a probe. The address is then learned, provided
    /// that heartbeats from peers are arriving.
    fn is_node(&self, mac: Mac, may_learn: bool) -> bool {
        let may_learn = may_learn && self.hears_others.load(Ordering::Acquire);
        let number = mac.0.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let mut is_any_known = false;
        for known in &self.macs {
            match known.load(Ordering::Acquire) {
                0 if !may_learn => return !is_any_known,
                0 => match known.compare_exchange(0, number, Ordering::AcqRel, Ordering::Acquire) {
                    Ok(_) => return true,
                    Err(other) if other == number => return true,
                    Err(_) => {}
                },
                other if other == number => return true,
                _ => is_any_known = true,
            }
        }
        false
    }

    /// Returns the group's activation number, or `None` if this node is not active for the group or the lease
    /// has expired.
    pub fn turn(&self, group: GroupId, now: Now) -> Option<u32> {
        let turn = self.turns[usize::from(group.0)].load(Ordering::Acquire);
        (turn != 0 && turn != RETIRED && self.is_leased(now)).then_some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_held_while_the_lease_runs() {
        // Without the lease, a process that resumes after a pause would answer alongside the node that took
        // over.
        let (holding, group) = (Holding::default(), GroupId(7));
        holding.hold(group, 3);
        assert_eq!(holding.turn(group, Now(0)), None);
        holding.renew(Now(100));
        assert_eq!((holding.turn(group, Now(99)), holding.turn(group, Now(100))), (Some(3), None));
        assert_eq!(holding.turn(GroupId(8), Now(99)), None);
        holding.let_go(group);
        assert_eq!(holding.turn(group, Now(99)), None);
    }

    #[test]
    fn only_a_group_that_nobody_is_to_hold_is_retired() {
        // Fails if `let_go` is treated as `retire`, or if a retirement outlasts the lease, as after a pause.
        // Hosts would lose the gateway that another node has just announced.
        let (holding, group) = (Holding::default(), GroupId(7));
        holding.renew(Now(100));
        holding.hold(group, u32::MAX);
        assert_eq!(holding.turn(group, Now(0)), Some(u32::MAX - 1));
        holding.let_go(group);
        assert!(!holding.is_retired(group, Now(0)));
        holding.retire(group);
        assert_eq!(holding.turn(group, Now(0)), None);
        assert_eq!([99, 100].map(|now| holding.is_retired(group, Now(now))), [true, false]);
    }

    #[test]
    fn ports_hear_of_their_own_addresses() {
        // Fails if requests for a virtual address, or router solicitations on an advertising interface, would
        // not reach the workers.
        let (group, source) = (GroupId(1), Addr::from("fe80::1".parse::<IpAddr>().unwrap()));
        let at = |port, address: &str| {
            let address = address.parse::<IpAddr>().unwrap().into();
            VirtualAddress { group, port: PortId(port), address }
        };
        let all = VirtualAddresses {
            addresses: vec![at(0, "fe80::1"), at(1, "10.2.0.1"), at(0, "10.1.0.1")],
            advertised: vec![Advertised {
                group,
                port: PortId(0),
                source,
                prefixes: Vec::new(),
                over: Vec::new(),
            }],
        };
        let shown = |port| all.by_port()[&PortId(port)].iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(
            (shown(0), shown(1)),
            (vec!["10.1.0.1".into(), "fe80::1".into(), "ff02::2".into()], vec!["10.2.0.1".into()])
        );
    }
}
