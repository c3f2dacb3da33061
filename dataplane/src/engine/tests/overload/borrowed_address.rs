//! Tests which NAT ports the active node uses while a peer translates to the same public address.

use super::*;
use crate::group::{ActiveGroups, GroupId};
use crate::nat::port_blocks::PortBlocks;

const GROUPS: &str = r#"
[[group]]
id = 1
addresses = { inside = "10.2.0.1", outside = "192.0.2.1" }
[[group]]
id = 2
addresses = { inside = "10.2.0.2" }
[[group]]
id = 3
addresses = { outside = "192.0.2.3" }
[[source_nat]]
name = "office"
from = "inside"
to = "outside"
address = "group"
"#;

/// Returns a share that contains none of the hosts' source ports.
fn own_share() -> PortBlocks {
    (100..200).collect()
}

fn active_node() -> (EngineLab, Arc<ActiveGroups>) {
    let mut lab = overload_pair(&policy_with(GROUPS)).nodes.remove(0);
    lab.engine.shard_state.set_snat_port_blocks(own_share());
    let groups = activate_first_group(&mut lab);
    (lab, groups)
}

#[test]
fn ports_are_divided_only_while_address_is_borrowed() {
    let (mut lab, groups) = active_node();
    let cases = [
        (Some(2), None, true),
        (Some(2), Some(2), false),
        (Some(2), Some(3), true),
        (None, Some(2), false),
        (None, None, false),
    ];
    for (n, (peer_with_group_2, peer_with_group_3, is_divided)) in (0..).zip(cases) {
        groups.set_active_peer(GroupId(2), peer_with_group_2);
        groups.set_active_peer(GroupId(3), peer_with_group_3);
        let public = lab.start_flow(&http_flow(OFFICE_HOST, REMOTE_SERVER, n)).unwrap();
        assert_eq!(own_share().contains_port(public.src_port), is_divided, "case {n}");
    }
}

// Fails if a host loses its usual UDP port or a privileged port, or if a node without a share refuses flows.
#[test]
fn borrowed_address_has_exemptions() {
    let (mut lab, groups) = active_node();
    let keeps_port =
        |lab: &mut EngineLab, flow: Tuple| lab.start_flow(&flow).unwrap().src_port == flow.src_port;
    assert!(keeps_port(&mut lab, dns_flow(OFFICE_HOST, RESOLVER, 0)));
    groups.set_active_peer(GroupId(2), Some(2));
    assert!(keeps_port(&mut lab, dns_flow(OFFICE_HOST, REMOTE_SERVER, 0)));
    assert!(!keeps_port(&mut lab, dns_flow(OFFICE_HOST, REMOTE_SERVER, 1)));
    assert!(keeps_port(&mut lab, Tuple { src_port: 500, ..dns_flow(OFFICE_HOST, REMOTE_SERVER, 0) }));
    lab.engine.shard_state.set_snat_port_blocks(std::iter::empty().collect());
    assert!(keeps_port(&mut lab, http_flow(OFFICE_HOST, REMOTE_SERVER, 2)));
}
