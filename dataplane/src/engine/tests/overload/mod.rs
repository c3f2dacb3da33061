//! Tests for overload protection (`docs/internals/overload.md`).

mod bandwidth;
mod borrowed_address;
mod counts;
mod direction;
mod displacement;
mod fair_share;
mod finished;
mod idle;
mod lost_state;
mod mixed_traffic;
mod named_limits;
mod nat_port_share;
mod network;
mod peer_access;
mod prediction;
mod readmission;
mod restored_in_cluster;
mod reverse_path;
mod several_nodes;
mod sharded_pair;
mod syn_challenge;
mod syn_floods;
mod takeover;
mod traffic;

use super::nat::parse_output;
use super::replica::{EngineCluster, ReplicationRecord};
use super::*;
use crate::addr::Tuple;
use network::*;
use traffic::*;
