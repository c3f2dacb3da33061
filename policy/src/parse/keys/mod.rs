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
        "aging": Table(&AGING_KEYS), Optional, format 1;
        "limits": Table(&LIMITS_KEYS), Optional, format 1;
        "limit": List(&Table(&NAMED_LIMIT_KEYS)), Optional, format 7;
        "group": List(&Table(&GROUP_KEYS)), Optional, format 1;
        "uplink": List(&Table(&UPLINK_KEYS)), Optional, format 8;
        "virtual_service": List(&Table(&VIRTUAL_SERVICE_KEYS)), Optional, format 9;
        "nat_pool": List(&Table(&NAT_POOL_KEYS)), Optional, format 3;
        "source_nat": List(&Table(&SOURCE_NAT_KEYS)), Optional, format 3;
        "nat64": List(&Table(&NAT64_KEYS)), Optional, format 12;
        "destination_nat": List(&Table(&DESTINATION_NAT_KEYS)), Optional, format 3;
        "static_nat": List(&Table(&STATIC_NAT_KEYS)), Optional, format 3;
        "gateway": Table(&GATEWAY_KEYS), Optional, format 1;
        "auth_group": List(&Table(&AUTH_GROUP_KEYS)), Optional, format 1;
        "user": List(&Table(&USER_KEYS)), Optional, format 1;
        "radius": List(&Table(&RADIUS_KEYS)), Optional, format 5;
        "wireguard": Table(&WIREGUARD_KEYS), Optional, format 6;
        "zone": List(&Table(&ZONE_KEYS)), Optional;
        "address_set": List(&Table(&ADDRESS_SET_KEYS)), Optional;
        "address_list": List(&Table(&ADDRESS_LIST_KEYS)), Optional, format 6;
        "application": List(&Table(&APPLICATION_KEYS)), Optional;
        "schedule": List(&Table(&SCHEDULE_KEYS)), Optional, format 12;
        "rule": List(&Table(&RULE_KEYS)), Optional;
    }
}
