//! Tests for the uplink that `session show` reports.

use super::*;
use crate::session::Direction;

/// The direction that leaves by the uplink, with its egress interface and gateway.
type ShownUplink = (Direction, Option<PortId>, Option<Addr>);

fn shown_uplink(session: &SessionSnapshot) -> Option<ShownUplink> {
    let direction = session.uplink_direction?;
    Some((direction, session.directions[direction].egress, session.directions[direction].gateway))
}

// Fails if a node shows the best route instead of the session's uplink.
#[test]
fn both_nodes_show_pinned_uplink() {
    for (layout, nat, family) in PUBLISHED {
        for (from, tuple, direction) in [
            (Lan, outbound(family, proto::TCP, 4000), Direction::Original),
            (ProviderB, inbound(family, proto::TCP, PUBLIC_B, 4000), Direction::Reply),
        ] {
            let mut site = Site::pair(layout, &format!("{nat}{GROUP_NAT}"));
            site.set_routes(&[ProviderB], &[]);
            site.open(from, tuple);
            site.set_routes(&[ProviderA], &[ProviderB]);
            site.wait_ms(100);
            for session in site.cluster.nodes.iter().map(EngineLab::only_session) {
                let gateway = ProviderB.address(family);
                assert_eq!(shown_uplink(&session), Some((direction, Some(WAN2), Some(gateway))));
                assert_eq!(session.directions[direction.opposite()].gateway, None);
                assert!(!session.is_uplink_lost);
            }
        }
    }
}

// Fails if a session with a lost uplink shows the other provider, or stays marked after the route returns.
#[test]
fn lost_uplink_is_shown_without_egress() {
    for (layout, nat, family) in TIED_TO_PROVIDER {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.open(Lan, outbound(family, proto::TCP, 4000));
        for (best, is_lost, egress) in [(ProviderB, true, None), (ProviderA, false, Some(WAN1))] {
            site.set_routes(&[best], &[]);
            site.wait_ms(100);
            let session = site.active().only_session();
            assert_eq!((session.is_uplink_lost, session.directions[0].egress), (is_lost, egress));
        }
    }
}

// Fails if a session to a directly connected host is pinned.
#[test]
fn connected_destination_has_no_uplink() {
    let mut site = Site::standalone(OneZone, NO_NAT);
    site.set_routes(&[ProviderA], &[]);
    site.open(Lan, Tuple { dst: Modem.address(V4), ..outbound(V4, proto::TCP, 4000) });
    let session = site.active().only_session();
    assert_eq!(shown_uplink(&session), None);
    assert_eq!((session.directions[0].egress, session.directions[0].gateway), (Some(WAN1), None));
}
