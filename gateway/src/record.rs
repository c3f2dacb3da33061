//! Replication records of federations (shared logins), and the rules for merging them (B8).
//!
//! Normally only the active node of the gateway's redundancy group modifies federations. However, two nodes
//! may briefly both be active, and a returning node brings its old state. The merge is therefore commutative,
//! associative and idempotent: a tombstone always wins, counters only increase, and the later of two
//! authentications wins.

use crate::login::LoginCredentials;
use crate::token::{FederationId, Seed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The user and device that own a federation (shared login). The identity never changes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The user name, or the subject of the client's certificate.
    pub user: String,
    /// Name of the user's `[[auth_group]]`.
    #[serde(rename = "group")]
    pub auth_group: String,
    /// Value of the `Tidegate-Device` header.
    pub device: Option<String>,
    /// Value of the `Tidegate-Federation` header.
    #[serde(rename = "federation")]
    pub federation_header: Option<String>,
}

/// A full authentication and the reconnect seed that was issued for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Authentication {
    /// Sequence number within the federation, starting at 1.
    #[serde(rename = "number")]
    pub sequence_number: u32,
    /// The reconnect seed, or `None` if apps cannot reconnect with a token.
    pub seed: Option<Seed>,
    /// Age of the authentication when the record was created.
    pub age_ms: u64,
    /// The credentials that were used, or `None` in a tombstone.
    pub login: Option<LoginCredentials>,
    /// The RADIUS `Session-Timeout`, if any.
    #[serde(rename = "timeout_s")]
    pub radius_session_timeout_s: Option<u32>,
}

/// The replicated state of one app in a federation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppRecord {
    /// The assigned IPv4 and IPv6 addresses, in that order.
    pub addresses: [Option<IpAddr>; 2],
    /// True if the app has a full tunnel.
    #[serde(rename = "full")]
    pub is_full_tunnel: bool,
    /// The highest token counter that the app has used with the seed identified by `seed_auth_number`.
    #[serde(rename = "counter")]
    pub highest_token_counter: u64,
    /// Number of the authentication that issued the newest seed that the app has used.
    #[serde(rename = "seed_of")]
    pub seed_auth_number: u32,
}

/// All state that another node needs to take over a federation (shared login).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FederationRecord {
    pub id: FederationId,
    /// The owner, or `None` if the record is a tombstone.
    pub identity: Option<Identity>,
    /// The latest full authentication.
    #[serde(rename = "last")]
    pub latest_auth: Authentication,
    /// The previous authentication. Apps that have not received the latest seed can still reconnect with this
    /// one's seed.
    #[serde(rename = "before")]
    pub previous_auth: Option<Authentication>,
    /// Time for which the federation has been dormant, or `None` if it is not dormant.
    #[serde(rename = "dormant_ms")]
    pub dormant_for_ms: Option<u64>,
    /// Apps, keyed by name.
    pub apps: BTreeMap<String, AppRecord>,
}

impl Authentication {
    /// Returns the later of two authentications. Two records of the same authentication can differ in age
    /// because of transit delay, and the greater age is kept.
    fn merge(self, other: Authentication) -> Authentication {
        let rank = |it: &Authentication| (it.sequence_number, it.seed.map(|seed| seed.0));
        match rank(&self).cmp(&rank(&other)) {
            std::cmp::Ordering::Less => other,
            std::cmp::Ordering::Greater => self,
            std::cmp::Ordering::Equal => Authentication {
                age_ms: self.age_ms.max(other.age_ms),
                login: self.login.max(other.login),
                radius_session_timeout_s: self.radius_session_timeout_s.max(other.radius_session_timeout_s),
                ..self
            },
        }
    }
}

impl AppRecord {
    fn merge(self, other: AppRecord) -> AppRecord {
        // Each seed has its own counter, starting at 1. The node that admitted the app last has its current
        // state.
        let admission_order = |it: &AppRecord| (it.seed_auth_number, it.highest_token_counter);
        // If the addresses conflict, either one may win, but all nodes must choose the same one.
        let pick_address =
            |ours: Option<IpAddr>, theirs: Option<IpAddr>| ours.into_iter().chain(theirs).min();
        match admission_order(&self).cmp(&admission_order(&other)) {
            std::cmp::Ordering::Less => other,
            std::cmp::Ordering::Greater => self,
            std::cmp::Ordering::Equal => AppRecord {
                addresses: [0, 1].map(|family| pick_address(self.addresses[family], other.addresses[family])),
                is_full_tunnel: self.is_full_tunnel || other.is_full_tunnel,
                ..self
            },
        }
    }
}

impl FederationRecord {
    /// Merges two records of the same federation.
    pub fn merge(self, other: FederationRecord) -> FederationRecord {
        let identity = match (self.identity, other.identity) {
            (Some(ours), Some(theirs)) => Some(ours.min(theirs)),
            _ => None,
        };
        let latest_auth = self.latest_auth.merge(other.latest_auth);
        if identity.is_none() {
            return FederationRecord::tombstone(self.id, latest_auth.sequence_number);
        }
        let previous_auth =
            [self.previous_auth, other.previous_auth, Some(self.latest_auth), Some(other.latest_auth)];
        let previous_auth =
            previous_auth.into_iter().flatten().filter(|it| it.sequence_number < latest_auth.sequence_number);
        let mut apps = self.apps;
        for (name, app) in other.apps {
            let ours = apps.remove(&name);
            apps.insert(name, ours.map_or(app.clone(), |ours| ours.merge(app)));
        }
        FederationRecord {
            id: self.id,
            identity,
            latest_auth,
            previous_auth: previous_auth.reduce(Authentication::merge),
            // The federation is dormant only if both records say so.
            dormant_for_ms: self
                .dormant_for_ms
                .zip(other.dormant_for_ms)
                .map(|(ours, theirs)| ours.min(theirs)),
            apps,
        }
    }

    /// Returns a tombstone for an ended federation.
    pub fn tombstone(id: FederationId, number: u32) -> FederationRecord {
        let latest_auth = Authentication {
            sequence_number: number,
            seed: None,
            age_ms: 0,
            login: None,
            radius_session_timeout_s: None,
        };
        FederationRecord {
            id,
            identity: None,
            latest_auth,
            previous_auth: None,
            dormant_for_ms: None,
            apps: BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_authentication() -> impl Strategy<Value = Authentication> {
        let seed = prop::option::of((0..3u8).prop_map(|n| Seed([n; 32])));
        (1..4u32, seed, 0..3u64).prop_map(|(number, seed, age_ms)| {
            let login = (age_ms > 1).then_some(LoginCredentials::Radius);
            Authentication {
                sequence_number: number,
                seed,
                age_ms,
                login,
                radius_session_timeout_s: login.map(|_| number),
            }
        })
    }

    fn any_app_record() -> impl Strategy<Value = AppRecord> {
        let ip = || prop::option::of((0..3u8).prop_map(|n| IpAddr::from([10, 0, 0, n])));
        (ip(), ip(), any::<bool>(), 0..4u64, 0..4u32).prop_map(|(a, b, full, counter, seed_auth_number)| {
            AppRecord {
                addresses: [a, b],
                is_full_tunnel: full,
                highest_token_counter: counter,
                seed_auth_number,
            }
        })
    }

    fn any_federation_record() -> impl Strategy<Value = FederationRecord> {
        let identity = prop::option::weighted(
            0.8,
            (0..2u8).prop_map(|user| Identity {
                user: user.to_string(),
                auth_group: String::new(),
                device: None,
                federation_header: None,
            }),
        );
        let apps = prop::collection::btree_map("[ab]", any_app_record(), 0..3);
        (identity, any_authentication(), prop::option::of(0..3u64), apps).prop_map(
            |(identity, latest_auth, dormant_ms, apps)| {
                let id = FederationId([1; 16]);
                match identity {
                    None => FederationRecord::tombstone(id, latest_auth.sequence_number),
                    identity => FederationRecord {
                        id,
                        identity,
                        latest_auth,
                        previous_auth: None,
                        dormant_for_ms: dormant_ms,
                        apps,
                    },
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn merge_is_commutative_associative_and_idempotent(a in any_federation_record(), b in any_federation_record(), c in any_federation_record()) {
            // Fails if the merge of any field depends on the order of its operands.
            let merge = |a: &FederationRecord, b: &FederationRecord| a.clone().merge(b.clone());
            let (ab, abc) = (merge(&a, &b), merge(&merge(&a, &b), &c));
            prop_assert_eq!(&ab, &merge(&b, &a));
            prop_assert_eq!(&abc, &merge(&a, &merge(&b, &c)));
            prop_assert_eq!(&merge(&abc, &b), &abc);
        }
    }

    #[test]
    fn tombstone_wins_over_live_record() {
        // Fails if a live record overrides a tombstone. The other node would then readmit a user who was
        // logged out.
        let id = FederationId([1; 16]);
        let identity =
            Identity { user: "a".into(), auth_group: "g".into(), device: None, federation_header: None };
        let latest_auth = Authentication {
            sequence_number: 3,
            seed: Some(Seed([1; 32])),
            age_ms: 0,
            login: None,
            radius_session_timeout_s: None,
        };
        let live =
            FederationRecord { identity: Some(identity), latest_auth, ..FederationRecord::tombstone(id, 3) };
        let tombstone = FederationRecord::tombstone(id, 1);
        assert_eq!(live.merge(tombstone).identity, None);
    }
}
