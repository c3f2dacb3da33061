//! Admission of clients, by full authentication or by reconnect token.

use super::{APPS_MAX, FEDERATIONS_MAX, Federations, place};
use crate::federation::{Federation, Moment, TunnelId};
use crate::login::{Grant, Login};
use crate::record::{AppRecord, Identity};
use crate::stage::{Stage, Turn};
use crate::token::{Exporter, FederationId, Seed, Token};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AuthGroup, GatewaySettings};

/// Random values that the caller generates for one admission.
#[derive(Clone, Copy, Debug)]
pub struct Fresh {
    /// The ID to use if a new federation (shared login) is created.
    pub id: FederationId,
    /// The reconnect seed for the new authentication.
    pub seed: Seed,
}

/// A tunnel request from a client that has valid credentials or presents a token.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// The app name, or an empty string if the client sent none.
    pub app: String,
    /// True if the client requests a full tunnel.
    pub full: bool,
    /// True if the tunnel can carry 1280-byte packets, as IPv6 requires (RFC 8200 section 5).
    pub carries_v6: bool,
    /// True if the client supports reconnect seeds.
    pub takes_seed: bool,
    pub tunnel: TunnelId,
    /// Attributes that a RADIUS server granted for this login.
    pub grant: Grant,
}

/// The result of a successful admission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub federation: FederationId,
    /// The assigned IPv4 and IPv6 addresses, in that order.
    pub addresses: [Option<IpAddr>; 2],
    /// The reconnect seed to send to the client.
    pub seed: Option<Seed>,
    /// An earlier tunnel of the same app, which the caller must close.
    pub replaces: Option<TunnelId>,
    /// Tunnels of the other apps that share this login. The caller must send them the new reconnect seed.
    pub tell: Vec<TunnelId>,
}

/// The reason why a client with valid credentials gets no tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoEntry {
    /// A policy change removed the authentication group during the login.
    #[error("the user's authentication group is no longer in the policy")]
    NoGroup,
    /// A policy change invalidated the credentials during the login.
    #[error("the policy changed during the login, and no longer accepts these credentials")]
    Withdrawn,
    /// The group's address pools are exhausted.
    #[error("the authentication group's address pool is exhausted")]
    NoAddress,
    /// [`FEDERATIONS_MAX`] or [`APPS_MAX`] has been reached.
    #[error(
        "too many VPN clients are logged in. The gateway allows {FEDERATIONS_MAX} logins, with up to \
         {APPS_MAX} tunnels each"
    )]
    Full,
}

/// The reason why a reconnect token was rejected (B7). It is not disclosed to the client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TokenRefusal {
    /// The token is malformed or names a different app than the request, or its federation (shared login),
    /// app or authentication group does not exist.
    Unknown,
    /// The token was not signed for this connection with a seed that is still accepted.
    Forged,
    /// This token or a later one has already been used.
    Used,
    /// The last full authentication has expired.
    Expired,
    /// The policy no longer accepts the credentials of the original login.
    Withdrawn,
    /// Reconnect tokens are disabled for the authentication group, or the tunnel request would also be
    /// refused with credentials.
    Off,
    /// The group has no free address.
    NoAddress,
}

impl TokenRefusal {
    pub const ALL: [TokenRefusal; 7] = [
        TokenRefusal::Unknown,
        TokenRefusal::Forged,
        TokenRefusal::Used,
        TokenRefusal::Expired,
        TokenRefusal::Withdrawn,
        TokenRefusal::Off,
        TokenRefusal::NoAddress,
    ];

    /// Returns the label used in metrics.
    pub fn name(self) -> &'static str {
        match self {
            TokenRefusal::Unknown => "unknown",
            TokenRefusal::Forged => "forged",
            TokenRefusal::Used => "used",
            TokenRefusal::Expired => "expired",
            TokenRefusal::Withdrawn => "withdrawn",
            TokenRefusal::Off => "off",
            TokenRefusal::NoAddress => "no_address",
        }
    }
}

impl Federations {
    /// Admits a client after a full authentication (B2, B3). The client joins a matching federation (shared
    /// login) if one exists, and otherwise gets a new one.
    ///
    /// # Errors
    /// Fails if a limit has been reached, no address is free, or the policy no longer accepts the login.
    pub fn enter(
        &mut self,
        (identity, login): (Identity, Login),
        arrival: &Arrival,
        settings: &GatewaySettings,
        fresh: Fresh,
        now: Now,
    ) -> Result<Entry, NoEntry> {
        let group = settings.auth_group(&identity.group).ok_or(NoEntry::NoGroup)?;
        // The policy may have changed while the credentials were being verified.
        if !Login::still_holds(Some(login), (&identity.user, &identity.group), settings) {
            return Err(NoEntry::Withdrawn);
        }
        let id = self.find(&identity, &arrival.app).unwrap_or(fresh.id);
        let is_full = match self.all.get(&id) {
            None => self.all.len() >= FEDERATIONS_MAX,
            Some(it) => it.apps.len() >= APPS_MAX && !it.apps.contains_key(&arrival.app),
        };
        if is_full {
            return Err(NoEntry::Full);
        }
        let addresses =
            self.address(id, arrival, &identity.user, (settings, group), now).ok_or(NoEntry::NoAddress)?;
        // Even if this client cannot use a seed, another app may find the federation by name and need one.
        let is_wanted = arrival.takes_seed || place(&identity, &arrival.app).is_some();
        let seed = (group.reconnect_enable && is_wanted).then_some(fresh.seed);
        let federation = self.all.entry(id).or_insert_with(|| Federation {
            identity,
            stage: Stage::ShortLived,
            apps: BTreeMap::new(),
            last_packet: now,
            dormant_since: None,
            last: Moment { number: 0, seed: None, at: now, login: None, timeout_s: None },
            before: None,
            change: 0,
        });
        let number = federation.last.number + 1;
        federation.before = (federation.last.number > 0).then_some(federation.last);
        federation.last =
            Moment { number, seed, at: now, login: Some(login), timeout_s: arrival.grant.timeout_s };
        let others = federation.apps.iter().filter(|(name, _)| **name != arrival.app && seed.is_some());
        let tell =
            others.filter_map(|(_, app)| app.tunnel.filter(|(_, is_up)| *is_up)).map(|(tunnel, _)| tunnel);
        let tell = tell.collect();
        let app = federation.apps.entry(arrival.app.clone()).or_default();
        app.record = AppRecord { addresses, full: arrival.full, counter: 0, seed_of: number };
        let replaces = self.seat(id, arrival);
        self.index(id);
        Ok(Entry { federation: id, addresses, seed, replaces, tell })
    }

    /// Admits an app that presents a reconnect token (B7). This does not extend the lifetime of the login.
    ///
    /// # Errors
    /// The rejection reason is for counters only, and must not be sent to the client.
    pub fn come_back(
        &mut self,
        token: &Token,
        exporter: &Exporter,
        arrival: &Arrival,
        settings: &GatewaySettings,
        now: Now,
    ) -> Result<Entry, TokenRefusal> {
        let id = token.federation;
        let federation = self.all.get(&id).ok_or(TokenRefusal::Unknown)?;
        let group = settings.auth_group(&federation.identity.group).ok_or(TokenRefusal::Unknown)?;
        if token.app != arrival.app {
            return Err(TokenRefusal::Unknown);
        }
        let app = match federation.apps.get(&token.app) {
            Some(app) => app.record.clone(),
            // The apps of a named federation share one login, so a new app may join with a token.
            None if federation.identity.federation.is_some() && federation.apps.len() < APPS_MAX => {
                AppRecord::default()
            }
            None => return Err(TokenRefusal::Unknown),
        };
        if !group.reconnect_enable {
            return Err(TokenRefusal::Off);
        }
        if federation.ends_at(group).is_some_and(|end| now >= end) {
            return Err(TokenRefusal::Expired);
        }
        if !federation.may_stay(settings) {
            return Err(TokenRefusal::Withdrawn);
        }
        let seed_of = federation.signed_by(&app, token, exporter, group, now).ok_or(TokenRefusal::Forged)?;
        // Each seed has its own counter sequence.
        if (seed_of, token.counter) <= (app.seed_of, app.counter) {
            return Err(TokenRefusal::Used);
        }
        let (seed, user) = (federation.last.seed, federation.identity.user.clone());
        let addresses =
            self.address(id, arrival, &user, (settings, group), now).ok_or(TokenRefusal::NoAddress)?;
        if let Some(federation) = self.all.get_mut(&id) {
            federation.apps.entry(token.app.clone()).or_default().record =
                AppRecord { addresses, full: arrival.full, counter: token.counter, seed_of };
        }
        let replaces = self.seat(id, arrival);
        Ok(Entry { federation: id, addresses, seed, replaces, tell: Vec::new() })
    }

    /// Assigns the app an address of each family for which its group has a pool. IPv6 also requires
    /// `arrival.carries_v6`. Returns `None` if no address of either family is available.
    ///
    /// Only addresses inside the pools are used, in this order of preference: the user's reserved address,
    /// the address granted by RADIUS, the app's previous address, and any free address. If the pools are
    /// exhausted, a dormant federation may be ended to free an address.
    fn address(
        &mut self,
        id: FederationId,
        arrival: &Arrival,
        user: &str,
        (settings, group): (&GatewaySettings, &AuthGroup),
        now: Now,
    ) -> Option<[Option<IpAddr>; 2]> {
        let owner = (id, arrival.app.clone());
        let before =
            self.all.get(&id).and_then(|it| it.apps.get(&arrival.app)).map(|app| app.record.addresses);
        let own = settings.user(user).map(|(user, _)| user.addresses).unwrap_or_default();
        let kept = settings.kept_addresses();
        let may_have = |ip: &IpAddr| kept.get(ip).is_none_or(|owner| *owner == user);
        let mut found = [None; 2];
        for (family, found) in found.iter_mut().enumerate() {
            let pools = group.pool.iter().filter(|pool| pool.addr().is_ipv6() == (family == 1));
            let pools: Vec<_> = pools.copied().collect();
            let had = before.and_then(|before| before[family]);
            if pools.is_empty() || (family == 1 && !arrival.carries_v6) {
                continue;
            }
            let wished = own[family].into_iter().chain(arrival.grant.address.map(IpAddr::V4)).chain(had);
            let mut fitting = wished.filter(|ip| pools.iter().any(|pool| pool.contains(ip)) && may_have(ip));
            *found = fitting.find(|ip| self.addresses.claim(*ip, &owner));
            if found.is_none() {
                *found = self.addresses.take(&pools, &owner, may_have);
            }
            if found.is_none() && self.make_room(&pools, id, now) {
                *found = self.addresses.take(&pools, &owner, may_have);
            }
            if *found != had {
                had.inspect(|ip| self.addresses.free(*ip, &owner));
            }
        }
        found.iter().any(Option::is_some).then_some(found)
    }

    /// Frees an address in `pools` by ending the longest-dormant federation, other than `except`, that has
    /// such an address and no tunnel. Returns false if there is no such federation.
    fn make_room(&mut self, pools: &[IpNet], except: FederationId, now: Now) -> bool {
        let has_one = |it: &Federation| {
            let mut addresses = it.apps.values().flat_map(|app| app.record.addresses).flatten();
            addresses.any(|ip| pools.iter().any(|pool| pool.contains(&ip)))
        };
        let idle = self.all.iter().filter(|(id, it)| **id != except && !it.has_tunnel() && has_one(it));
        let idle = idle.filter_map(|(id, it)| Some((it.dormant_since?, *id))).min();
        idle.inspect(|(_, id)| drop(self.turn(*id, Turn::Cleared, now))).is_some()
    }

    /// Attaches the new tunnel to its app, and returns the app's previous tunnel.
    fn seat(&mut self, id: FederationId, arrival: &Arrival) -> Option<TunnelId> {
        let app = self.all.get_mut(&id)?.apps.get_mut(&arrival.app)?;
        let before = app.tunnel.replace((arrival.tunnel, false)).map(|(tunnel, _)| tunnel);
        self.by_tunnel.insert(arrival.tunnel, (id, arrival.app.clone()));
        before.inspect(|tunnel| drop(self.by_tunnel.remove(tunnel)));
        self.changed(id);
        before
    }
}
