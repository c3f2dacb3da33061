//! Copies what a shard has learned about its peers and providers, so that a temporary engine decides as it would.

use crate::addr::Addr;
use crate::engine::ShardState;
use crate::engine::state::peer_access::PeerAccess;
use crate::route::KnownProviders;
use std::collections::BTreeSet;

/// The inputs of a decision that come neither from the policy, nor from the routes, nor from sessions.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    peer_access: PeerAccess,
    peer_addresses: BTreeSet<Addr>,
    known_providers: KnownProviders,
}

impl ShardState {
    pub fn surroundings(&self) -> Surroundings {
        Surroundings {
            peer_access: self.peer_access.clone(),
            peer_addresses: self.peer_addresses.clone(),
            known_providers: self.known_providers.clone(),
        }
    }

    pub fn set_surroundings(&mut self, surroundings: Surroundings) {
        Surroundings {
            peer_access: self.peer_access,
            peer_addresses: self.peer_addresses,
            known_providers: self.known_providers,
        } = surroundings;
    }
}
