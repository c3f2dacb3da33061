//! Tests that an FTP data connection uses the uplink of its control connection. FTP endpoints refuse a data
//! connection from another address.

use super::*;

const PASSIVE_REPLY: &str = "229 Entering Extended Passive Mode (|||50000|)\r\n";

/// Sends the server's announcement of data port 50000, and opens the data connection.
pub(super) fn open_passive_transfer(site: &mut Site, control: &Flow) -> Flow {
    let announcement = frames::transport(&control.received.reversed(), ACK, (5001, 1001), PASSIVE_REPLY);
    site.send(control.to, announcement).unwrap();
    site.open(control.from, Tuple { src_port: 6000, dst_port: 50_000, ..control.sent })
}

/// Opens a control connection to `HOST` through provider B, while provider A has the best route.
fn open_inbound_control((layout, nat, family): Scenario) -> (Site, Flow) {
    let mut site = Site::standalone(layout, nat);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let control = site.open(ProviderB, Tuple { dst_port: 21, ..inbound(family, proto::TCP, PUBLIC_B, 4000) });
    (site, control)
}

// Fails if a data connection that a pinhole translates on arrival is answered through the best route.
#[test]
fn passive_transfer_from_server_uses_arrival_uplink() {
    for scenario in PUBLISHED {
        let (mut site, control) = open_inbound_control(scenario);
        let data = open_passive_transfer(&mut site, &control);
        site.assert_forwards(&data);
    }
}

// Fails if the connection that the server opens follows the best route.
#[test]
fn active_transfer_from_server_uses_arrival_uplink() {
    for (layout, nat, family) in PUBLISHED {
        let (mut site, control) = open_inbound_control((layout, nat, family));
        let command = format!("EPRT |{}|{}|50001|\r\n", ["1", "2"][family], REMOTE[family]);
        site.send(ProviderB, frames::transport(&control.sent, ACK, (1001, 5001), &command)).unwrap();
        let data = site.open(Lan, Tuple { dst_port: 50_001, ..outbound(family, proto::TCP, 20) });
        assert_eq!((data.to, data.received.src), (ProviderB, ip(PUBLIC_B[family])));
    }
}

// Fails if the data connection of a client on the LAN is routed independently of its control connection.
#[test]
fn client_transfer_uses_uplink_of_control_connection() {
    for (layout, nat, family) in TIED_TO_PROVIDER {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderB], &[]);
        let control = site.open(Lan, Tuple { dst_port: 21, ..outbound(family, proto::TCP, 4000) });
        site.set_routes(&[ProviderA], &[ProviderB]);
        let data = open_passive_transfer(&mut site, &control);
        assert_eq!((data.to, data.received.src), (ProviderB, control.received.src));
    }
}
