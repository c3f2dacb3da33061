//! Authenticates clients and assigns their addresses (B1 to B4, B7).

use super::certificates::CertificateGroups;
use super::credentials::{Failures, Passwords, Refused};
use super::radius::{RadiusServers, Verdict};
use super::{Gateway, Settings};
use crate::parts::flowlog::TunnelRecord;
use futures::FutureExt;
use futures::future::BoxFuture;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::lock;
use tidegate_gateway::federation::TunnelId;
use tidegate_gateway::federations::{Arrival, Entry, Fresh, NoEntry, TokenRefusal};
use tidegate_gateway::login::{Grant, Login, fingerprint};
use tidegate_gateway::radius::Candidate;
use tidegate_gateway::record::Identity;
use tidegate_gateway::token::{FederationId, Seed, Token};
use tidegate_gateway_net::gatekeeper::{Gatekeeper, Opening, Proof, Refusal, TunnelKind, TunnelRequest};
use tidegate_gateway_net::tunnel::GivenSeed;
use tidegate_gateway_net::tunnel::TunnelHandle;
use tidegate_rules::AuthGroup;
use tidegate_rules::TUNNEL_MTU;
use tidegate_tunnels::{ClientPackets, Tunnel};

/// Minimum time from the start of a login to its refusal for invalid credentials. It hides the duration of
/// any check that finishes sooner.
const ANSWER_AFTER: Duration = Duration::from_secs(1);

/// An authentication method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Means {
    Password,
    Certificate,
    Token,
    Radius,
}

impl Means {
    pub(super) const ALL: [Means; 4] = [Means::Password, Means::Certificate, Means::Token, Means::Radius];

    pub(super) fn name(self) -> &'static str {
        match self {
            Means::Password => "password",
            Means::Certificate => "certificate",
            Means::Token => "token",
            Means::Radius => "radius",
        }
    }
}

/// State for authenticating clients.
#[derive(Default)]
pub(super) struct Checks {
    pub(super) failures: Arc<Failures>,
    pub(super) passwords: Passwords,
    pub(super) radius: Arc<RadiusServers>,
}

/// The identity of an authenticated client.
struct Known {
    user: String,
    group: String,
    means: Means,
    login: Login,
    grant: Grant,
}

impl Gatekeeper for Gateway {
    fn admit(&self, request: TunnelRequest) -> BoxFuture<'static, Result<Opening, Refusal>> {
        let gateway = self.me();
        async move {
            let gateway = gateway
                .upgrade()
                .ok_or_else(|| Refusal::Unavailable("the gateway is shutting down".to_owned()))?;
            let _short_lived = gateway.begin_tunnel();
            let settings = gateway.settings.load_full();
            let settings =
                settings.ok_or_else(|| Refusal::Unavailable("no tunnel gateway is configured".to_owned()))?;
            gateway.admit_by(&settings, request).await
        }
        .boxed()
    }

    fn is_up(&self, tunnel: &TunnelHandle) {
        let (id, now) = (TunnelId(tunnel.id()), self.started.reading());
        let is_known = {
            let mut federations = lock(&self.federations);
            federations.up(id, now);
            federations.owner(id).is_some()
        };
        if !is_known {
            // The login ended before the tunnel was registered, so nothing else has closed the tunnel.
            tunnel.close("the session has ended; authenticate again");
        }
        self.log_begin(id, tunnel);
        self.tell_others();
    }
}

impl Gateway {
    async fn admit_by(
        self: &Arc<Self>,
        settings: &Settings,
        request: TunnelRequest,
    ) -> Result<Opening, Refusal> {
        let (asked, source) = (Instant::now(), request.source.ip());
        let user = match &request.proof {
            Proof::Password { user, .. } => Some(user.as_str()),
            Proof::Certificate(_) => None,
            // Tokens are exempt from the failure limit. After an outage of all nodes, every client behind one
            // address presents an unknown token.
            Proof::Token(text) => match self.by_token(&request, text) {
                Some(opening) => return Ok(opening),
                None => return refused_at(asked + ANSWER_AFTER).await,
            },
            Proof::Nothing => return Err(Refusal::Unauthorized),
        };
        let tried = self.checks.failures.begin(source, user).await;
        let tried = tried.map_err(|retry_after| Refusal::TooMany { retry_after })?;
        match self.identify(settings, &request).await {
            Ok(Some(known)) => {
                tried.forgive();
                self.by_credentials(&request, known)
            }
            Ok(None) => {
                drop(tried);
                refused_at(asked + ANSWER_AFTER).await
            }
            Err(refusal) => {
                tried.forgive();
                Err(refusal)
            }
        }
    }

    /// Authenticates a client. Returns `None` if the credentials are invalid.
    async fn identify(&self, settings: &Settings, request: &TunnelRequest) -> Result<Option<Known>, Refusal> {
        let (means, found) = match &request.proof {
            Proof::Password { user, password } => {
                match settings.policy.user(user).is_none() && !settings.policy.radius.is_empty() {
                    true => (Means::Radius, self.ask_radius(settings, request, (user, password)).await?),
                    false => (Means::Password, self.check_password(settings, (user, password)).await?),
                }
            }
            Proof::Certificate(chain) => {
                let (means, grant) = (Means::Certificate, Grant::default());
                let found = settings.certificates.find(chain);
                let known = |(group, user, login)| Known { user, group, means, login, grant };
                (means, found.map(known))
            }
            Proof::Token(_) | Proof::Nothing => return Ok(None),
        };
        self.counts.authentication(means, found.is_ok());
        if let Err(Refused { user, why }) = &found
            && let Some(count) = self.counts.login_refused(means, Instant::now())
        {
            let by = means.name();
            tracing::info!(user = ?user, source = %request.source, by, why, count, "tunnel login refused");
        }
        Ok(found.ok())
    }

    /// Checks a password against the policy's users. The outer error means that the check is temporarily
    /// unavailable.
    async fn check_password(
        &self,
        settings: &Settings,
        (user, password): (&str, &str),
    ) -> Result<Result<Known, Refused>, Refusal> {
        let entry = settings.policy.user(user);
        let hash = entry.map(|(entry, _)| entry.password.clone());
        let busy = || Refusal::Unavailable("too many clients are logging in at the same time".to_owned());
        let is_right = self.checks.passwords.check(password.to_owned(), hash).await.ok_or_else(busy)?;
        Ok(match entry {
            Some((entry, group)) if is_right => Ok(Known {
                user: user.to_owned(),
                group: group.name.to_string(),
                means: Means::Password,
                login: Login::Password(fingerprint(&entry.password)),
                grant: Grant::default(),
            }),
            Some(_) => Err(Refused::new(user, "wrong password")),
            None => Err(Refused::new(user, "the policy has no such user")),
        })
    }

    /// Like `check_password`, but queries the RADIUS servers.
    async fn ask_radius(
        &self,
        settings: &Settings,
        request: &TunnelRequest,
        (user, password): (&str, &str),
    ) -> Result<Result<Known, Refused>, Refusal> {
        let unavailable = |why: &str| {
            tracing::error!("cannot authenticate user {user:?} with RADIUS: {why}");
            Refusal::Unavailable("the authentication server is unavailable".to_owned())
        };
        let secret = settings.radius_secret.as_ref().map_err(|why| unavailable(why))?;
        let source = request.source.ip().to_canonical().to_string();
        let who = Candidate { user, password, source: &source, gateway: "tidegate" };
        let (means, login) = (Means::Radius, Login::Radius);
        match self.checks.radius.ask(&settings.policy, secret, who).await {
            Verdict::Accepted(group, grant) => {
                Ok(Ok(Known { user: user.to_owned(), group, means, login, grant }))
            }
            Verdict::Rejected(why) => Ok(Err(Refused::new(user, &why))),
            Verdict::Unknown(why) => Err(unavailable(&why)),
        }
    }

    fn by_credentials(self: &Arc<Self>, request: &TunnelRequest, known: Known) -> Result<Opening, Refusal> {
        let mut federations = lock(&self.federations);
        // Reload the settings under the lock, because they may have changed while the credentials were
        // checked. Any later change re-evaluates all federations (shared VPN logins), including this one.
        let settings = self.settings.load_full().ok_or(Refusal::Unauthorized)?;
        let group = settings.policy.auth_group(&known.group).ok_or(Refusal::Unauthorized)?;
        let arrival = Arrival { grant: known.grant, ..arrival(request, group)? };
        let identity = Identity {
            user: known.user,
            group: known.group,
            device: request.device.clone(),
            federation: request.federation.clone(),
        };
        let fresh = Fresh { id: FederationId(rand::random()), seed: Seed(rand::random()) };
        let now = self.started.reading();
        let who = (identity.clone(), known.login);
        let entry = federations.enter(who, &arrival, &settings.policy, fresh, now);
        drop(federations);
        let entry = entry.map_err(|why: NoEntry| {
            tracing::warn!(
                user = identity.user,
                group = identity.group,
                "a client authenticated successfully, but the gateway refused its tunnel: {why}"
            );
            match why {
                NoEntry::Withdrawn => Refusal::Unauthorized,
                _ => Refusal::Unavailable(why.to_string()),
            }
        })?;
        if let Some(granted) = known.grant.address.filter(|ip| entry.addresses[0] != Some((*ip).into())) {
            tracing::warn!(
                user = identity.user,
                group = identity.group,
                "RADIUS assigned the address {granted} to a VPN client, but the gateway gave the client a \
                 different address. Check that {granted} is free and inside the `pool` of the client's \
                 group"
            );
        }
        tracing::info!(
            user = identity.user, app = arrival.app, source = %request.source, by = known.means.name(),
            federation = %entry.federation, "tunnel client authenticated"
        );
        Ok(self.open(request, group, &arrival, entry))
    }

    /// Admits a client by its reconnect token. Returns `None` if the token is refused.
    fn by_token(self: &Arc<Self>, request: &TunnelRequest, text: &str) -> Option<Opening> {
        let now = self.started.reading();
        let entered = Token::parse(text).map_err(|_| TokenRefusal::Unknown).and_then(|token| {
            let mut federations = lock(&self.federations);
            let settings = self.settings.load_full().ok_or(TokenRefusal::Unknown)?;
            let group = federations.get(&token.federation).map(|it| it.identity.group.clone());
            let group = group.and_then(|group| settings.policy.auth_group(&group));
            let group = group.cloned().ok_or(TokenRefusal::Unknown)?;
            // The group does not allow this kind of tunnel, so a login with credentials would be refused too.
            let arrival = arrival(request, &group).map_err(|_| TokenRefusal::Off)?;
            let entry = federations.come_back(&token, &request.exporter, &arrival, &settings.policy, now)?;
            Ok((group, arrival, entry))
        });
        self.counts.authentication(Means::Token, entered.is_ok());
        match entered {
            Ok((group, arrival, entry)) => {
                tracing::info!(
                    app = arrival.app, source = %request.source, federation = %entry.federation,
                    "tunnel client reconnected with a token"
                );
                Some(self.open(request, &group, &arrival, entry))
            }
            Err(why) => {
                if let Some(count) = self.counts.token_refused(why, Instant::now()) {
                    let reason = why.name();
                    tracing::info!(source = %request.source, reason, count, "reconnect token refused");
                }
                None
            }
        }
    }

    fn open(
        self: &Arc<Self>,
        request: &TunnelRequest,
        group: &AuthGroup,
        arrival: &Arrival,
        entry: Entry,
    ) -> Opening {
        entry.replaces.and_then(|id| self.tunnels.get(id)).inspect(|before| before.handle.replace());
        let seed = entry.seed.map(|seed| GivenSeed { federation: entry.federation, seed });
        for other in entry.tell.iter().filter_map(|id| self.tunnels.get(*id)) {
            seed.into_iter().for_each(|seed| other.handle.give_seed(seed));
        }
        let tunnel = Tunnel::new(arrival.tunnel, request.tunnel.clone(), entry.addresses);
        self.tunnels.add(&tunnel);
        self.tell_others();
        let host = |ip: &IpAddr| IpNet::from(*ip);
        let targets = (!arrival.full).then(|| group.targets.clone());
        let families = [Ipv4Net::default().into(), Ipv6Net::default().into()];
        let routes = targets.clone().unwrap_or_else(|| families.to_vec());
        let has = |route: &IpNet| entry.addresses[usize::from(route.addr().is_ipv6())].is_some();
        let me = self.me();
        Opening {
            addresses: entry.addresses.iter().flatten().map(host).collect(),
            routes: routes.into_iter().filter(has).collect(),
            dpd: Duration::from_secs(group.dpd_s.into()),
            dns: if request.asks_dns { group.dns.clone() } else { Vec::new() },
            search: if request.asks_dns { group.search.clone() } else { Vec::new() },
            seed,
            inner: Box::new(ClientPackets {
                tunnels: self.tunnels.clone(),
                tunnel,
                targets: targets.map(Into::into),
                allowed: None,
                count: (0, 0),
                gone: Box::new(move |id| {
                    if let Some(gateway) = me.upgrade() {
                        gateway.tunnel_gone(id);
                    }
                }),
            }),
        }
    }

    fn tunnel_gone(&self, id: TunnelId) {
        lock(&self.federations).down(id, self.started.reading());
        self.log_end(id);
        self.tell_others();
    }

    /// Logs the tunnel's user and addresses, so that logged connections can be attributed to the user.
    fn log_begin(&self, id: TunnelId, handle: &TunnelHandle) {
        let Some(tunnel) = self.tunnels.get(id) else { return };
        let record = lock(&self.federations).owner(id).map(|(identity, app)| TunnelRecord {
            user: identity.user.clone(),
            group: identity.group.clone(),
            device: identity.device.clone(),
            app: app.to_owned(),
            source: handle.remote().to_string(),
            addresses: tunnel.addresses.iter().flatten().map(ToString::to_string).collect(),
            duration_s: None,
        });
        if let Some(record) = record {
            self.logs.tunnel(&record);
            lock(&self.logged).insert(id, (Instant::now(), record));
        }
    }

    fn log_end(&self, id: TunnelId) {
        let logged = lock(&self.logged).remove(&id);
        if let Some((since, record)) = logged {
            let duration_s = Some(since.elapsed().as_secs_f64());
            self.logs.tunnel(&TunnelRecord { duration_s, ..record });
        }
    }
}

/// Waits until `at` and returns the same refusal for all kinds of invalid credentials.
async fn refused_at(at: Instant) -> Result<Opening, Refusal> {
    tokio::time::sleep_until(at.into()).await;
    Err(Refusal::Unauthorized)
}

/// Builds the tunnel parameters from a client's request. Fails if its group does not allow that kind of
/// tunnel.
fn arrival(request: &TunnelRequest, group: &AuthGroup) -> Result<Arrival, Refusal> {
    let full = match request.kind {
        Some(kind) => kind == TunnelKind::Full,
        // A client that names neither a tunnel kind nor an app gets a full tunnel if its group allows one.
        None => request.app.is_none() && group.full_tunnel,
    };
    if full && !group.full_tunnel {
        return Err(Refusal::NotAllowed(format!(
            "users in group {} may not open a full tunnel. The gateway's administrator can allow it with \
             `full_tunnel = true`",
            group.name
        )));
    }
    if !full && group.targets.is_empty() {
        return Err(Refusal::NotAllowed(format!(
            "users in group {} may not open a tunnel for a single app. Open a full tunnel, or ask the \
             gateway's administrator to list the allowed destinations in the group's `targets`",
            group.name
        )));
    }
    Ok(Arrival {
        app: request.app.clone().unwrap_or_default(),
        full,
        carries_v6: request.tunnel.longest() >= TUNNEL_MTU.into(),
        takes_seed: request.takes_seed,
        tunnel: TunnelId(request.tunnel.id()),
        grant: Grant::default(),
    })
}

pub(super) type Certificates = CertificateGroups;
