//! The hosts, routes and policies of the overload tests. The zone `inside` has 10.2.0.0/16 and fd02::/32, and
//! the default routes lead to the zone `outside`.

use super::*;
use crate::group::{ActiveGroups, GroupId, VirtualAddresses};

// Hosts in the zone `inside`.
pub(super) const BUSY_HOST: &str = "10.2.0.10";
pub(super) const OFFICE_HOST: &str = "10.2.0.11";
pub(super) const WEB_SERVER: &str = "10.2.0.80";
pub(super) const WEB_SERVER_V6: &str = "fd02::80";

// Hosts in the zone `outside`.
pub(super) const REMOTE_SERVER: &str = "198.51.100.1";
pub(super) const REMOTE_SERVER_V6: &str = "2001:db8::1";
pub(super) const RESOLVER: &str = "198.51.100.53";
pub(super) const VISITOR: &str = "203.0.113.7";
pub(super) const OTHER_VISITOR: &str = "203.0.113.8";
pub(super) const VISITOR_V6: &str = "2001:db8:7::1";

/// The address under which `DESTINATION_NAT` publishes `WEB_SERVER`.
pub(super) const PUBLIC_WEB_ADDRESS: &str = "192.0.2.80";

pub(super) const DESTINATION_NAT: &str = r#"
[[destination_nat]]
name = "published"
destination = "192.0.2.80"
address = "10.2.0.80"
"#;

pub(super) const SOURCE_NAT: &str = r#"
[[nat_pool]]
name = "pool"
addresses = "192.0.2.1"
[[source_nat]]
name = "office"
from = "inside"
to = "outside"
address = "pool"
"#;

const ZONES_AND_RULES: &str = r#"
[[zone]]
name = "outside"
[[zone]]
name = "inside"
[[rule]]
name = "web"
from = "outside"
to = "inside"
source = "any"
destination = "any"
application = "http"
action = "permit"
[[rule]]
name = "other"
from = "any"
to = "any"
source = "any"
destination = "any"
application = "any"
action = "permit"
"#;

/// Returns a policy with `tables` that permits everything. The rule `web` matches inbound HTTP.
pub(super) fn policy_with(tables: &str) -> String {
    format!("{ZONES_AND_RULES}{tables}\n")
}

/// Adds `keys` to the zone or rule called `name`.
pub(super) fn add_keys(policy: &str, name: &str, keys: &str) -> String {
    let name_line = format!("name = \"{name}\"\n");
    assert!(policy.contains(&name_line), "{name}");
    policy.replacen(&name_line, &format!("{name_line}{keys}\n"), 1)
}

/// Returns a policy in which the zone `outside` has the limit `public`. `keys` are the limit's keys, and may
/// be followed by further tables.
pub(super) fn policy_limiting_outside(keys: &str) -> String {
    add_keys(&policy_with(&format!("[[limit]]\nname = \"public\"\n{keys}")), "outside", "limit = \"public\"")
}

pub(super) fn overload_lab(policy: &str, capacity: u32) -> EngineLab {
    let mut lab = EngineLab::new(policy, capacity);
    set_gateway_routes(&mut lab);
    lab
}

/// Creates two nodes with 1,000 slots each.
pub(super) fn overload_pair(policy: &str) -> EngineCluster {
    let mut c = EngineCluster::with_policy(2, policy);
    c.nodes.iter_mut().for_each(set_gateway_routes);
    // The first sweep supplies the tokens that a node needs to replicate the deletion of a handshake.
    c.wait_ms(10);
    c
}

/// Creates the two shards of one node, with 500 slots each.
pub(super) fn two_shards(policy: &str) -> [EngineLab; 2] {
    shards(policy, 500)
}

/// Creates the shards of one node, with `capacity` slots each.
pub(super) fn shards<const N: usize>(policy: &str, capacity: u32) -> [EngineLab; N] {
    let shared = Arc::new(SharedLimitState::new([3, 4], capacity * N as u32));
    std::array::from_fn(|index| {
        let (mut lab, shard_index) = (overload_lab(policy, capacity), index as u16);
        let config = EngineConfig { shard_index, shard_count: N as u16, ..*lab.engine.shard_state.config() };
        lab.engine = Engine::new(config, lab.engine.shard_state.routes.clone()).unwrap();
        lab.engine.shard_state.set_shared_limit_state(shared.clone());
        lab.set_policy(policy);
        lab
    })
}

/// Installs the virtual addresses of the policy, and makes the node active for group 1.
pub(super) fn activate_first_group(lab: &mut EngineLab) -> Arc<ActiveGroups> {
    let (groups, state) = (Arc::<ActiveGroups>::default(), &mut lab.engine.shard_state);
    groups.renew_lease(Now(u64::MAX));
    groups.activate(GroupId(1), 1);
    let port_named = |name: &str| Some(if name == "inside" { IN } else { OUT });
    let addresses = VirtualAddresses::of_groups(state.policy().unwrap().groups(), port_named);
    lab.engine.forwarder.set_shared_active_groups(groups.clone());
    lab.engine.forwarder.set_virtual_addresses(state, Arc::new(addresses));
    groups
}

/// Returns the interface behind which `host` is.
pub(super) fn interface_of(host: Addr) -> PortId {
    let is_inside = matches!(host.to_v4(), Some([10, 2, ..])) || host.0 >> 96 == 0xfd02_0000;
    if is_inside { IN } else { OUT }
}

pub(super) fn gateway_mac(port: PortId) -> Mac {
    Mac([2, 0xa, 0, 0, 0, port.0])
}

pub(super) fn set_gateway_routes(lab: &mut EngineLab) {
    let mut builder = SnapshotBuilder::new(1000);
    for (id, zone, routes) in [
        (OUT, "outside", [("0.0.0.0/0", "10.1.0.254"), ("::/0", "fd01::fe")]),
        (IN, "inside", [("10.2.0.0/16", "10.2.0.254"), ("fd02::/32", "fd02::fe")]),
    ] {
        builder.port(PortInfo {
            id,
            name: zone.into(),
            mac: port_mac(id),
            mtu: 1500,
            up: true,
            zone: lab.names.find_zone(zone),
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
        for (prefix, gateway) in routes {
            let hop = NextHop { port: Some(id), gateway: Some(ip(gateway)), weight: 1, mtu: None };
            builder.add_route(prefix.parse().unwrap(), Route::Via(vec![hop]));
            builder.add_neighbour(id, ip(gateway), gateway_mac(id));
        }
    }
    lab.engine.shard_state.set_routes(Arc::new(builder.build()));
}
