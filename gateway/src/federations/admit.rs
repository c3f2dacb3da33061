//! Letting clients in: by a full authentication, or by a token.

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

/// Random values for one admission.
#[derive(Clone, Copy, Debug)]
pub struct Fresh {
    /// For a new federation.
    pub id: FederationId,
    /// For a new authentication.
    pub seed: Seed,
}

/// A client whose credentials were right, or who shows a token.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// Its app; empty if it names none.
    pub app: String,
    /// Whether it wants a full tunnel.
    pub full: bool,
    /// Whether the path carries packets of 1280 bytes, as IPv6 asks for (RFC 8200 section 5).
    pub carries_v6: bool,
    /// Whether it can come back by a seed.
    pub takes_seed: bool,
    /// The tunnel that it comes by.
    pub tunnel: TunnelId,
    /// What a RADIUS server has granted it just now.
    pub grant: Grant,
}

/// What it gets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Its federation.
    pub federation: FederationId,
    /// IPv4 and IPv6 address.
    pub addresses: [Option<IpAddr>; 2],
    /// To come back by.
    pub seed: Option<Seed>,
    /// An earlier tunnel of the same app, which ends.
    pub replaces: Option<TunnelId>,
    /// Tunnels of other apps that get the seed, which is new.
    pub tell: Vec<TunnelId>,
}

/// Why a client whose credentials were right gets no tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoEntry {
    /// The policy has changed meanwhile.
    #[error("the user's authentication group is no longer in the policy")]
    NoGroup,
    /// So has what the client has logged in by.
    #[error("the policy changed during the login, and no longer accepts these credentials")]
    Withdrawn,
    /// The pools of the group are empty.
    #[error("the authentication group's address pool is exhausted")]
    NoAddress,
    /// [`FEDERATIONS_MAX`] or [`APPS_MAX`].
    #[error(
        "too many VPN clients are logged in. The gateway allows {FEDERATIONS_MAX} logins, with up to \
         {APPS_MAX} tunnels each"
    )]
    Full,
}

/// Why a token is refused (B7). The client is not told.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TokenRefusal {
    /// It is no token, or there is no such federation, or app in it: it is over, or was never there.
    Unknown,
    /// It is not signed for this connection.
    Forged,
    /// It was used before, or a later one was.
    Used,
    /// The last full authentication is too long ago.
    Expired,
    /// Policy has taken back what it logged in by.
    Withdrawn,
    /// The group lets nobody come back.
    Off,
    /// The group has no free address.
    NoAddress,
}

impl TokenRefusal {
    /// All of them.
    pub const ALL: [TokenRefusal; 7] = [
        TokenRefusal::Unknown,
        TokenRefusal::Forged,
        TokenRefusal::Used,
        TokenRefusal::Expired,
        TokenRefusal::Withdrawn,
        TokenRefusal::Off,
        TokenRefusal::NoAddress,
    ];

    /// As metrics name it.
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
    /// Lets a client in by a full authentication (B2, B3). It may belong to a federation that is there.
    ///
    /// # Errors
    /// There is no room for it.
    pub fn enter(
        &mut self,
        (identity, login): (Identity, Login),
        arrival: &Arrival,
        settings: &GatewaySettings,
        fresh: Fresh,
        now: Now,
    ) -> Result<Entry, NoEntry> {
        let group = settings.auth_group(&identity.group).ok_or(NoEntry::NoGroup)?;
        // It may have been checked for a while.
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
        // Of a federation that several apps know by name, another one may want it.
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

    /// Lets an app in by a token (B7). Does not extend what a full authentication allows.
    ///
    /// # Errors
    /// Why not: for counters, not for the client.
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
            // Apps of a federation log in once for all of them.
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
        // Each seed has counters of its own.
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

    /// The addresses that are kept for its user or granted to it, or that the app had, or new ones; `None`: there is none for it.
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

    /// Ends whatever other federation has been without a tunnel for longest, and has an address of these pools.
    fn make_room(&mut self, pools: &[IpNet], except: FederationId, now: Now) -> bool {
        let has_one = |it: &Federation| {
            let mut addresses = it.apps.values().flat_map(|app| app.record.addresses).flatten();
            addresses.any(|ip| pools.iter().any(|pool| pool.contains(&ip)))
        };
        let idle = self.all.iter().filter(|(id, it)| **id != except && !it.has_tunnel() && has_one(it));
        let idle = idle.filter_map(|(id, it)| Some((it.dormant_since?, *id))).min();
        idle.inspect(|(_, id)| drop(self.turn(*id, Turn::Cleared, now))).is_some()
    }

    /// Gives an app its new tunnel; returns the one that it had.
    fn seat(&mut self, id: FederationId, arrival: &Arrival) -> Option<TunnelId> {
        let app = self.all.get_mut(&id)?.apps.get_mut(&arrival.app)?;
        let before = app.tunnel.replace((arrival.tunnel, false)).map(|(tunnel, _)| tunnel);
        self.by_tunnel.insert(arrival.tunnel, (id, arrival.app.clone()));
        before.inspect(|tunnel| drop(self.by_tunnel.remove(tunnel)));
        self.changed(id);
        before
    }
}
