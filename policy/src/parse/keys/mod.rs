//! The keys of a policy file. Run `make snapshots` after a change, to update `docs/reference/policy.md`.

mod nat;
mod overload;
mod redundancy;
mod rules;
mod sessions;
mod vpn;

use crate::keys::ValueType::{self, *};
pub(crate) use nat::*;
pub(crate) use overload::*;
pub(crate) use redundancy::*;
pub(crate) use rules::*;
pub(crate) use sessions::*;
pub(crate) use vpn::*;

const PROTOCOL: ValueType = AnyOf(&[Text("protocol name"), Integer(0, 255)]);
const PORT_RANGE: ValueType = AnyOf(&[Integer(0, 65_535), Text(r#"range such as `"8100-8103"`"#)]);

crate::table_keys! {
    pub const POLICY_KEYS (node_config_only_keys: &["table", "port"]) {
        "timeouts": Table(&TIMEOUTS_KEYS), Optional;
        "tcp": Table(&TCP_KEYS), Optional;
        "mss": Table(&MSS_KEYS), Optional;
        "session_ttl": Table(&SESSION_TTL_KEYS), Optional;
        "log": Table(&LOG_KEYS), Optional;
        "replication": Table(&REPLICATION_KEYS), Optional;
        "aging": Table(&AGING_KEYS), Optional;
        "limits": Table(&LIMITS_KEYS), Optional;
        "limit": List(&Table(&NAMED_LIMIT_KEYS)), Optional;
        "group": List(&Table(&GROUP_KEYS)), Optional;
        "uplink": List(&Table(&UPLINK_KEYS)), Optional;
        "virtual_service": List(&Table(&VIRTUAL_SERVICE_KEYS)), Optional;
        "nat_pool": List(&Table(&NAT_POOL_KEYS)), Optional;
        "source_nat": List(&Table(&SOURCE_NAT_KEYS)), Optional;
        "nat64": List(&Table(&NAT64_KEYS)), Optional;
        "destination_nat": List(&Table(&DESTINATION_NAT_KEYS)), Optional;
        "static_nat": List(&Table(&STATIC_NAT_KEYS)), Optional;
        "gateway": Table(&GATEWAY_KEYS), Optional;
        "auth_group": List(&Table(&AUTH_GROUP_KEYS)), Optional;
        "user": List(&Table(&USER_KEYS)), Optional;
        "radius": List(&Table(&RADIUS_KEYS)), Optional;
        "wireguard": Table(&WIREGUARD_KEYS), Optional;
        "zone": List(&Table(&ZONE_KEYS)), Optional;
        "address_set": List(&Table(&ADDRESS_SET_KEYS)), Optional;
        "address_list": List(&Table(&ADDRESS_LIST_KEYS)), Optional;
        "application": List(&Table(&APPLICATION_KEYS)), Optional;
        "schedule": List(&Table(&SCHEDULE_KEYS)), Optional;
        "rule": List(&Table(&RULE_KEYS)), Optional;
    }
}
