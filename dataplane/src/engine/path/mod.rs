//! Decides the path of every unicast flow (`docs/internals/sessions.md#uplinks`).
//!
//! The packet path, the XDP fast path, generated resets, the session views and `explain` all use
//! [`PathSelector`], so they agree on a flow's next hop.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `first_packet` | New flows, the reverse-path check and the VPN gateway's own packets |
//! | `flow` | What the route of a session depends on |
//! | `established` | Both directions of a live session |
//! | `addresses` | The next hops on which a public address is valid |
//! | `rerouted` | Sessions whose next hop has left the best route |
//! | `routing` | The state with which sessions follow changes of the routes |
//! | `stall` | Sessions that stay on an uplink only while they work |

mod addresses;
mod established;
mod first_packet;
mod flow;
mod rerouted;
pub(super) mod routing;
pub(in crate::engine) mod stall;

pub(in crate::engine) use first_packet::FirstHop;

use crate::drops::DropReason;
use crate::engine::nat::NatState;
use crate::group::VirtualAddresses;
use crate::names::ZoneId;
use crate::route::{NextHop, PortId, PortInfo, RouteResolution, RouteSnapshot, TUNNEL_PORT};
use crate::session::uplink::{SessionPath, UplinkTag};
use tidegate_rules::Uplink;

/// The result for a translated session whose packets would now leave by an uplink that they cannot use.
pub(in crate::engine) const UPLINK_LOST: RouteResolution = RouteResolution::Drop(DropReason::UplinkLost);

/// The route of one direction of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct SessionRoute {
    pub(in crate::engine) resolution: RouteResolution,
    pub(in crate::engine) rule: PathRule,
    /// True if the route uses the session's uplink.
    pub(in crate::engine) is_pinned: bool,
    /// The new value of `UplinkEntry::had_specific_route`.
    pub(in crate::engine) is_specific: bool,
    /// The path that a node must store when it forwards a packet over this route.
    pub(in crate::engine) path: SessionPath,
    /// The zone into which the route now leads, if the session may follow with the policy's permission.
    pub(in crate::engine) new_zone: Option<ZoneId>,
}

/// The outcomes of the table in `docs/reference/session-behaviour.md#the-path-of-a-flow`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathRule {
    /// Row 1: the route refuses the packet, or still has the session's next hop.
    Unchanged,
    /// Row 1: the session was translated on arrival.
    ArrivalInterface,
    /// Row 2: the session's uplink is up.
    Stays,
    /// Row 3.
    Moves,
    /// Row 4.
    StaysWhileWorking,
    /// Row 4, if the flow could not start again on the best route.
    StaysWithoutAlternative,
    /// Row 4, if `keep_sessions` excludes the session. It ends after the grace period.
    NotKept,
    /// Row 5: the packets are dropped, and the session ends after the grace period.
    Ends,
    /// Row 6: the packets are dropped.
    Waits,
}

/// What the policy says about a session's flow if one of its hosts is in another zone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum Permission {
    Denied,
    OtherTranslation,
    SameTranslation,
}

impl SessionRoute {
    fn dropped(self, reason: DropReason, ends: bool) -> SessionRoute {
        let rule: PathRule = if ends { PathRule::Ends } else { PathRule::Waits };
        SessionRoute { resolution: RouteResolution::Drop(reason), rule, is_pinned: false, ..self }
    }
}

/// The shard state on which a flow's path depends, apart from its session.
#[derive(Clone, Copy)]
pub(in crate::engine) struct PathSelector<'a> {
    pub(in crate::engine) routes: &'a RouteSnapshot,
    pub(in crate::engine) nat: &'a NatState,
    pub(in crate::engine) virtual_addresses: &'a VirtualAddresses,
    pub(in crate::engine) uplinks: &'a [Uplink],
    /// The interface on which a reply has just arrived, if it may draw its session to the best route.
    pub(in crate::engine) reply_port: Option<PortId>,
}

impl PathSelector<'_> {
    /// Returns the tags of the interface and the gateway, or `None` if no session can be pinned to `hop` now.
    fn hop_tags(&self, hop: &NextHop) -> Option<[UplinkTag; 2]> {
        let port: &PortInfo = self.routes.usable_port(hop).filter(|port| port.id != TUNNEL_PORT)?;
        Some([port_tag(port), UplinkTag::of_address(hop.gateway?)])
    }
}

/// Returns the tag of an interface. The tunnel interface is no uplink, so it has none.
#[inline]
fn port_tag(port: &PortInfo) -> UplinkTag {
    if port.id == TUNNEL_PORT { UplinkTag::NONE } else { UplinkTag::of_name(&port.name) }
}
