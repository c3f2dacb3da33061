//! The policy's data model, its compiler, and the search for the rule that matches a flow.
//!
//! For each first packet, an engine must decide whether the flow may pass and what its idle timeout is:
//!
//! 1. The policy crate, which depends on this one, parses and validates the text into a [`PolicyFile`]. This
//!    keeps file parsing out of the packet path.
//! 2. [`compile`] turns the file into an immutable [`Policy`].
//! 3. [`Policy::with_address_lists`] adds the current contents of the address lists, and [`Policy::at_time`]
//!    selects the rules that are active.
//! 4. Engines call a variant of [`Policy::evaluate`] for each new flow.
//!
//! This crate must not do I/O, and [`Policy::evaluate`] must not allocate, block or log.
#![forbid(unsafe_code)]

pub mod addr;
mod aging;
mod applications;
mod bandwidth;
mod bitmaps;
mod compiled;
mod decision;
mod destination_nat;
mod early_ageout;
mod error;
mod gateway;
mod group;
mod idle_timeout;
mod intervals;
mod limits;
mod lists;
mod matcher;
mod model;
pub mod names;
mod nat;
mod nat64;
mod nat64_entry;
mod next_change;
mod objects;
mod order;
pub mod predefined;
mod prefix_nat;
mod referenced;
mod replication;
mod schedule;
mod search;
mod service_list;
mod services;
mod source_nat;
mod tcp;
mod timed_rules;
pub mod timeouts;
mod uplink;
pub mod used_ids;
mod virtual_service;
mod wireguard;

pub use aging::{
    AgingSettings, CLUSTER_RESERVE_PERCENT_DEFAULT, EARLY_AGEOUT_ENTRIES_MAX, EarlyAgeout, EarlyAgeoutScope,
    SessionLimitSettings,
};
pub use bandwidth::{Bandwidth, BitRate};
pub use compiled::{Flow, NEVER_EXPIRING_SESSIONS_PERCENT_MAX, Policy, compile, contents_hash};
pub use decision::{PolicyDecision, RuleInfo, ZoneInfo};
pub use destination_nat::{DestinationNat, PrefixNat, StaticNat};
pub use early_ageout::has_too_many_timeout_classes;
pub use error::CompileError;
pub use gateway::{
    AuthGroup, CertificateId, CertificateIssuer, GatewayListenConfig, GatewaySettings, GatewayUser,
    RadiusServer, TUNNEL_ZONE,
};
pub use group::{
    ADVERTISED_RESOLVERS_MAX, BALANCED_ADDRESSES_MAX, GROUP_ADDRESSES_MAX, GROUPS_MAX, GroupId,
    HealthMonitor, PRIORITY_DEFAULT, RedundancyGroup,
};
pub use idle_timeout::{PROTOCOLS_WITH_PORTS, port_ttl_precedence_key};
pub use intervals::{RangesByFamily, ranges_by_family};
pub use limits::{LimitId, LimitIndex, NAMED_LIMITS_MAX, NamedLimit, RuleLimit, SessionRate};
pub use lists::{AddressListSnapshot, AddressRanges, TEMPORARY_LIST_PREFIX};
pub use matcher::{FlowPrefixPositions, FlowToMatch, Matcher};
pub use model::{
    Action, CLUSTER_POLICY_BYTES_MAX, InterfaceReference, KeyRequiringClusterFormat, LogSettings,
    MssSettings, NetworkReferences, POLICY_TOO_LONG_HELP, PolicyFile, Rule, SessionTtl, SessionTtlPortEntry,
    TcpSettings, TimeWaitSetting, Timeouts,
};
pub use nat::{NatRules, PoolAddresses, TranslatedDestination};
pub use nat64::{Nat64Reach, Nat64Rules};
pub use nat64_entry::{NAT64_PREFIXES_MAX, Nat64, Nat64Prefix};
pub use next_change::NextChanges;
pub use objects::{
    AddressList, AddressListCondition, AddressRef, AddressSet, Alg, Application, ApplicationRef,
    ApplicationTerm, ConfiguredIdleTimeout, PortRange, ReversePath, ServiceRef, Zone, ZoneRef, ZoneService,
};
pub use predefined::{PREDEFINED_APPLICATIONS, PredefinedApplication, from_junos_name};
pub use prefix_nat::NatPrefixMapping;
pub use replication::{
    BATCH_DELAY_MS, BUSY_BATCH_DELAY_MS, FAILURE_DETECTION_MS_MAX, ProtocolSet, ReplicationSettings,
    SetupAck, SetupAckTimeoutAction, URGENT_BATCH_DELAY_MS,
};
pub use schedule::{
    RuleTiming, SCHEDULES_MAX, SCHEDULES_PER_RULE_MAX, SECONDS_PER_DAY, Schedule, ScheduleTime,
    WeeklyWindows, find_time_zone,
};
pub use service_list::{HostService, NodePorts, ServiceList, ServicePorts};
pub use services::{AllowedPorts, LocalConnection, NODE_SERVICES, NodeService, NodeServicePorts};
pub use source_nat::{NAT_POOL_ADDRESSES_MAX, NAT_RULES_PER_KIND_MAX, NatPool, SourceNat, SourceNatAddress};
pub use tcp::{TcpPolicy, TimeWait};
pub use timed_rules::TimedRules;
pub use uplink::{KeepSessions, UPLINKS_MAX, Uplink};
pub use virtual_service::{SERVICE_ENDPOINTS_MAX, ServiceEndpoint, VirtualService, VirtualServices};
pub use wireguard::{
    InvalidKey, OLD_SERVER_ADDRESS_SET, PEER_MTU_MAX, PresharedKey, PublicKey, SecretKey, TUNNEL_MTU,
    WireGuardEndpoint, WireGuardPeer, WireGuardSettings,
};
