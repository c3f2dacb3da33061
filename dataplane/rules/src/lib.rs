//! The policy's data model, its compiler, and the search for the rule that matches a flow.
//!
//! For each first packet, an engine must decide whether the flow may pass and what its idle timeout is:
//!
//! 1. The policy crate, which depends on this one, parses and validates the text into a [`PolicyFile`]. This
//!    keeps file parsing out of the packet path.
//! 2. [`compile`] turns the file into an immutable [`Policy`].
//! 3. [`Policy::with_lists`] adds the current contents of the address lists.
//! 4. Engines call a variant of [`Policy::evaluate`] for each new flow.
//!
//! This crate must not do I/O, and [`Policy::evaluate`] must not allocate, block or log.
#![forbid(unsafe_code)]

pub mod addr;
mod aging;
mod applications;
mod bitmaps;
mod compiled;
mod destination_nat;
mod early;
mod error;
mod gateway;
mod group;
mod idle_timeout;
mod intervals;
mod judgement;
mod lists;
mod matcher;
mod model;
pub mod names;
mod nat;
mod objects;
mod order;
pub mod predefined;
mod prefix_nat;
mod referenced;
mod replication;
mod search;
mod services;
mod source_nat;
mod tcp;
pub mod timeouts;
pub mod used_numbers;
mod wireguard;

pub use aging::{
    AgingSettings, EARLY_MAX, EarlyAgeout, EarlyScope, LimitSettings, RESERVE_PERCENT_CLUSTERED,
};
pub use compiled::{NEVER_SHARE_PERCENT, Policy, compile};
pub use destination_nat::{DestinationNat, PrefixNat, StaticNat};
pub use early::are_too_many;
pub use error::CompileError;
pub use gateway::{
    AuthGroup, CertificateId, GatewayPlace, GatewaySettings, GatewayUser, Issuer, RadiusServer, TUNNEL_ZONE,
};
pub use group::{ADDRESSES_MAX, GROUPS_MAX, Group, GroupId, Monitor, PRIORITY_DEFAULT};
pub use idle_timeout::{PORT_PROTOCOLS, precedence};
pub use intervals::{PrefixesByFamily, families};
pub use judgement::{Judgement, RuleInfo, ZoneInfo};
pub use lists::{AddressRanges, ListedAddresses};
pub use matcher::{Flow, Matcher, PrefixPlace};
pub use model::{
    Action, CLUSTER_BYTES_MAX, LONG_HELP, LogSettings, MssSettings, NewerKey, PolicyFile, PortTtl, Rule,
    SessionTtl, TcpSettings, TimeWaitSetting, Timeouts,
};
pub use nat::{Nat, PoolAddresses, RealDestination};
pub use objects::{
    AddressList, AddressRef, AddressSet, Alg, Application, ApplicationRef, ListedSide, PortRange, Service,
    ServiceRef, Term, Ttl, Zone, ZoneRef,
};
pub use predefined::{PREDEFINED, Predefined, of_junos};
pub use prefix_nat::PrefixMap;
pub use replication::{
    DETECTION_MS_MAX, FLUSH_MS, GATHER_MANY_MS, GATHER_MS, OnTimeout, Protocols, ReplicationSettings,
    SetupAck,
};
pub use services::{NODE_SERVICES, NodeService, OwnConnection, Place, ServicePlace};
pub use source_nat::{NAT_ADDRESSES_MAX, NAT_TABLES_MAX, NatAddress, NatPool, SourceNat};
pub use tcp::{TcpPolicy, TimeWait};
pub use wireguard::{
    Endpoint, NoKey, PEER_MTU_MAX, PresharedKey, PublicKey, SecretKey, TUNNEL_MTU, WireGuardPeer,
    WireGuardSettings,
};
