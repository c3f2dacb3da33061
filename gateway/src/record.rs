//! What nodes tell each other of a federation, and how two copies of it become one (B8).
//!
//! Only the node that holds the gateway's group changes federations, but two may take themselves for it for a moment, and
//! one that comes back brings what it knew. So copies merge, in any order and any number of times, to the same result:
//! the end of a federation is for good, counters only grow, and of two authentications the later one counts.

use crate::login::Login;
use crate::token::{FederationId, Seed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Whose a federation is. Never changes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The user, or the subject of the client's certificate.
    pub user: String,
    /// Its `[[auth_group]]`.
    pub group: String,
    /// `Tidegate-Device`.
    pub device: Option<String>,
    /// `Tidegate-Federation`.
    pub federation: Option<String>,
}

/// A full authentication, and the seed that it brought.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Authentication {
    /// The first is 1.
    pub number: u32,
    /// What apps come back by; `None`: they may not.
    pub seed: Option<Seed>,
    /// When, in ms before the record was made.
    pub age_ms: u64,
    /// By what; nodes of earlier releases do not say.
    #[serde(default)]
    pub login: Option<Login>,
    /// For how many seconds a RADIUS server has granted it; nodes of earlier releases do not say.
    #[serde(default)]
    pub timeout_s: Option<u32>,
}

/// An app of a federation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppRecord {
    /// IPv4 and IPv6 address.
    pub addresses: [Option<IpAddr>; 2],
    /// Whether it is a full tunnel.
    pub full: bool,
    /// Highest counter of a token that it has used, of those by the newest seed.
    pub counter: u64,
    /// The authentication that this seed is of.
    pub seed_of: u32,
}

/// All that other nodes need to go on with a federation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FederationRecord {
    /// Its number.
    pub id: FederationId,
    /// Whose it is; `None`: it is over.
    pub identity: Option<Identity>,
    /// The last full authentication.
    pub last: Authentication,
    /// The one before: apps that have not got the later seed yet still come back by its one.
    pub before: Option<Authentication>,
    /// For how long it has been dormant, if it is.
    pub dormant_ms: Option<u64>,
    /// Its apps, by name.
    pub apps: BTreeMap<String, AppRecord>,
}

impl Authentication {
    /// Which of two counts. Ages of one and the same differ by the time that it was on its way.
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
        // Each seed has counters of its own, from 1 on. Whoever has let the app in last knows what it has now.
        let entered = |it: &AppRecord| (it.seed_of, it.counter);
        // One of the two has to change its address; which one does not matter, but all nodes must say the same.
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
    /// Both copies in one.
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
            // Somebody has seen it awake.
            dormant_ms: self.dormant_ms.zip(other.dormant_ms).map(|(mine, theirs)| mine.min(theirs)),
            apps,
        }
    }

    /// What is left of a federation that is over.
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
            // Red when any part of a record prefers its own side.
            let both = |a: &FederationRecord, b: &FederationRecord| a.clone().merged(b.clone());
            let (ab, abc) = (both(&a, &b), both(&both(&a, &b), &c));
            prop_assert_eq!(&ab, &both(&b, &a));
            prop_assert_eq!(&abc, &both(&a, &both(&b, &c)));
            prop_assert_eq!(&both(&abc, &b), &abc);
        }
    }

    #[test]
    fn what_has_ended_does_not_come_back() {
        // Keep an identity that one side has given up, and whoever was logged out is let in again by the other node.
        let id = FederationId([1; 16]);
        let identity = Identity { user: "a".into(), group: "g".into(), device: None, federation: None };
        let last =
            Authentication { number: 3, seed: Some(Seed([1; 32])), age_ms: 0, login: None, timeout_s: None };
        let live = FederationRecord { identity: Some(identity), last, ..FederationRecord::over(id, 3) };
        let ended = FederationRecord::over(id, 1);
        assert_eq!(live.merged(ended).identity, None);
    }
}
