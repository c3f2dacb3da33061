//! Replication records of federations (shared logins), and the rules for merging them (B8).
//!
//! Normally only the active node of the gateway's redundancy group modifies federations. However, two nodes
//! may briefly both be active, and a returning node brings its old state. The merge is therefore commutative,
//! associative and idempotent: a tombstone always wins, counters only increase, and the later of two
//! authentications wins.

use crate::login::Login;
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
    pub group: String,
    /// Value of the `Tidegate-Device` header.
    pub device: Option<String>,
    /// Value of the `Tidegate-Federation` header.
    pub federation: Option<String>,
}

/// A full authentication and the reconnect seed that was issued for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Authentication {
    /// Sequence number within the federation, starting at 1.
    pub number: u32,
    /// The reconnect seed, or `None` if apps cannot reconnect with a token.
    pub seed: Option<Seed>,
    /// Age of the authentication when the record was created.
    pub age_ms: u64,
    /// The credentials that were used. Absent in records from earlier releases.
    #[serde(default)]
    pub login: Option<Login>,
    /// The RADIUS `Session-Timeout`, if any. Absent in records from earlier releases.
    #[serde(default)]
    pub timeout_s: Option<u32>,
}

/// The replicated state of one app in a federation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppRecord {
    /// The assigned IPv4 and IPv6 addresses, in that order.
    pub addresses: [Option<IpAddr>; 2],
    /// True if the app has a full tunnel.
    pub full: bool,
    /// The highest token counter that the app has used with the seed identified by `seed_of`.
    pub counter: u64,
    /// Number of the authentication that issued the newest seed that the app has used.
    pub seed_of: u32,
}

/// All state that another node needs to take over a federation (shared login).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FederationRecord {
    pub id: FederationId,
    /// The owner, or `None` if the record is a tombstone.
    pub identity: Option<Identity>,
    /// The latest full authentication.
    pub last: Authentication,
    /// The previous authentication. Apps that have not received the latest seed can still reconnect with this
    /// one's seed.
    pub before: Option<Authentication>,
    /// Time for which the federation has been dormant, or `None` if it is not dormant.
    pub dormant_ms: Option<u64>,
    /// Apps, keyed by name.
    pub apps: BTreeMap<String, AppRecord>,
}

impl Authentication {
    /// Returns the later of two authentications. Two records of the same authentication can differ in age
    /// because of transit delay, and the greater age is kept.
    fn later(self, other: Authentication) -> Authentication {
        let rank = |it: &Authentication| (it.number, it.seed.map(|seed| seed.0));
        match rank(&self).cmp(&rank(&other)) {
            std::cmp::Ordering::Less => other,
            std::cmp::Ordering::Greater => self,
            std::cmp::Ordering::Equal => Authentication {
                age_ms: self.age_ms.max(other.age_ms),
                login: self.login.max(other.login),
                timeout_s: self.timeout_s.max(other.timeout_s),
                ..self
            },
        }
    }
}

impl AppRecord {
    fn merged(self, other: AppRecord) -> AppRecord {
        // Each seed has its own counter, starting at 1. The node that admitted the app last has its current
        // state.
        let entered = |it: &AppRecord| (it.seed_of, it.counter);
        // If the addresses conflict, either one may win, but all nodes must choose the same one.
        let of_family = |mine: Option<IpAddr>, theirs: Option<IpAddr>| mine.into_iter().chain(theirs).min();
        match entered(&self).cmp(&entered(&other)) {
            std::cmp::Ordering::Less => other,
            std::cmp::Ordering::Greater => self,
            std::cmp::Ordering::Equal => AppRecord {
                addresses: [0, 1].map(|family| of_family(self.addresses[family], other.addresses[family])),
                full: self.full || other.full,
                ..self
            },
        }
    }
}

impl FederationRecord {
    /// Merges two records of the same federation.
    pub fn merged(self, other: FederationRecord) -> FederationRecord {
        let identity = match (self.identity, other.identity) {
            (Some(mine), Some(theirs)) => Some(mine.min(theirs)),
            _ => None,
        };
        let last = self.last.later(other.last);
        if identity.is_none() {
            return FederationRecord::over(self.id, last.number);
        }
        let before = [self.before, other.before, Some(self.last), Some(other.last)];
        let before = before.into_iter().flatten().filter(|it| it.number < last.number);
        let mut apps = self.apps;
        for (name, app) in other.apps {
            let mine = apps.remove(&name);
            apps.insert(name, mine.map_or(app.clone(), |mine| mine.merged(app)));
        }
        FederationRecord {
            id: self.id,
            identity,
            last,
            before: before.reduce(Authentication::later),
            // The federation is dormant only if both records say so.
            dormant_ms: self.dormant_ms.zip(other.dormant_ms).map(|(mine, theirs)| mine.min(theirs)),
            apps,
        }
    }

    /// Returns a tombstone for an ended federation.
    pub fn over(id: FederationId, number: u32) -> FederationRecord {
        let last = Authentication { number, seed: None, age_ms: 0, login: None, timeout_s: None };
        FederationRecord { id, identity: None, last, before: None, dormant_ms: None, apps: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn authentication() -> impl Strategy<Value = Authentication> {
        let seed = prop::option::of((0..3u8).prop_map(|n| Seed([n; 32])));
        (1..4u32, seed, 0..3u64).prop_map(|(number, seed, age_ms)| {
            let login = (age_ms > 1).then_some(Login::Radius);
            Authentication { number, seed, age_ms, login, timeout_s: login.map(|_| number) }
        })
    }

    fn app() -> impl Strategy<Value = AppRecord> {
        let ip = || prop::option::of((0..3u8).prop_map(|n| IpAddr::from([10, 0, 0, n])));
        (ip(), ip(), any::<bool>(), 0..4u64, 0..4u32).prop_map(|(a, b, full, counter, seed_of)| AppRecord {
            addresses: [a, b],
            full,
            counter,
            seed_of,
        })
    }

    fn record() -> impl Strategy<Value = FederationRecord> {
        let identity = prop::option::weighted(
            0.8,
            (0..2u8).prop_map(|user| Identity {
                user: user.to_string(),
                group: String::new(),
                device: None,
                federation: None,
            }),
        );
        let apps = prop::collection::btree_map("[ab]", app(), 0..3);
        (identity, authentication(), prop::option::of(0..3u64), apps).prop_map(
            |(identity, last, dormant_ms, apps)| {
                let id = FederationId([1; 16]);
                match identity {
                    None => FederationRecord::over(id, last.number),
                    identity => FederationRecord { id, identity, last, before: None, dormant_ms, apps },
                }
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn copies_merge_in_any_order_and_number_to_the_same(a in record(), b in record(), c in record()) {
            // Fails if the merge of any field depends on the order of its operands.
            let both = |a: &FederationRecord, b: &FederationRecord| a.clone().merged(b.clone());
            let (ab, abc) = (both(&a, &b), both(&both(&a, &b), &c));
            prop_assert_eq!(&ab, &both(&b, &a));
            prop_assert_eq!(&abc, &both(&a, &both(&b, &c)));
            prop_assert_eq!(&both(&abc, &b), &abc);
        }
    }

    #[test]
    fn what_has_ended_does_not_come_back() {
        // Fails if a live record overrides a tombstone. The other node would then readmit a user who was
        // logged out.
        let id = FederationId([1; 16]);
        let identity = Identity { user: "a".into(), group: "g".into(), device: None, federation: None };
        let last =
            Authentication { number: 3, seed: Some(Seed([1; 32])), age_ms: 0, login: None, timeout_s: None };
        let live = FederationRecord { identity: Some(identity), last, ..FederationRecord::over(id, 3) };
        let ended = FederationRecord::over(id, 1);
        assert_eq!(live.merged(ended).identity, None);
    }
}
