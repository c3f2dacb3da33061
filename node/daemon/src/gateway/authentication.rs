//! Authenticates clients and assigns their addresses (B1 to B4, B7).

use super::credentials::{LoginLimiter, LoginRefusal, PasswordVerifierPool};
use super::radius::{RadiusClient, RadiusVerdict};
use super::{ActiveSettings, Gateway};
use crate::telemetry::flowlog::TunnelRecord;
use futures::FutureExt;
use futures::future::BoxFuture;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strum::VariantArray;
use tidegate_gateway::federation::TunnelId;
use tidegate_gateway::federations::{
    AdmissionError, AdmissionRandomValues, AdmissionRequest, AdmittedClient, TokenRefusal,
};
use tidegate_gateway::login::{LoginCredentials, RadiusGrant, fingerprint};
use tidegate_gateway::radius::LoginAttempt;
use tidegate_gateway::record::Identity;
use tidegate_gateway::token::{FederationId, Seed, Token};
use tidegate_gateway_net::gatekeeper::{
    PresentedCredentials, TunnelAuthenticator, TunnelKind, TunnelParams, TunnelRefusal, TunnelRequest,
};
use tidegate_gateway_net::tunnel::IssuedReconnectSeed;
use tidegate_gateway_net::tunnel::TunnelHandle;
use tidegate_rules::AuthGroup;
use tidegate_rules::TUNNEL_MTU;
use tidegate_tunnels::{ClientPacketSink, Tunnel};
use tidegate_util::lock;

/// Minimum time from the start of a login to its refusal for invalid credentials. It hides the duration of
/// any check that finishes sooner.
const MIN_REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// An authentication method.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub(super) enum AuthMethod {
    Password,
    Certificate,
    Token,
    Radius,
}

impl AuthMethod {
    pub(super) const ALL: [AuthMethod; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

/// State for authenticating clients.
#[derive(Default)]
pub(super) struct Authenticators {
    pub(super) login_limiter: Arc<LoginLimiter>,
    pub(super) password_verifiers: PasswordVerifierPool,
    pub(super) radius: Arc<RadiusClient>,
}

/// The identity of an authenticated client.
struct AuthenticatedClient {
    user: String,
    auth_group_name: String,
    method: AuthMethod,
    login_credentials: LoginCredentials,
    radius_grant: RadiusGrant,
}

impl TunnelAuthenticator for Gateway {
    fn admit(&self, request: TunnelRequest) -> BoxFuture<'static, Result<TunnelParams, TunnelRefusal>> {
        let gateway = self.weak_ref();
        async move {
            let gateway = gateway
                .upgrade()
                .ok_or_else(|| TunnelRefusal::Unavailable("the gateway is shutting down".to_owned()))?;
            let _pending_guard = gateway.track_pending_tunnel();
            let settings = gateway.settings.load_full();
            let settings = settings
                .ok_or_else(|| TunnelRefusal::Unavailable("no tunnel gateway is configured".to_owned()))?;
            gateway.admit_tunnel_with_settings(&settings, request).await
        }
        .boxed()
    }

    fn on_tunnel_up(&self, tunnel: &TunnelHandle) {
        let (id, now) = (TunnelId(tunnel.id()), self.clock.now());
        let has_login = {
            let mut federations = lock(&self.federations);
            federations.mark_tunnel_up(id, now);
            federations.tunnel_owner(id).is_some()
        };
        if !has_login {
            // The login ended before the tunnel was registered, so nothing else has closed the tunnel.
            tunnel.close("the session has ended; authenticate again");
        }
        self.log_tunnel_up(id, tunnel);
        self.wake_federation_replication();
    }
}

impl Gateway {
    async fn admit_tunnel_with_settings(
        self: &Arc<Self>,
        settings: &ActiveSettings,
        request: TunnelRequest,
    ) -> Result<TunnelParams, TunnelRefusal> {
        let (started_at, source) = (Instant::now(), request.source.ip());
        let user = match &request.credentials {
            PresentedCredentials::Password { user, .. } => Some(user.as_str()),
            PresentedCredentials::Certificate(_) => None,
            // Tokens are exempt from the failure limit. After an outage of all nodes, every client behind one
            // address presents an unknown token.
            PresentedCredentials::Token(token_text) => match self.admit_by_token(&request, token_text) {
                Some(params) => return Ok(params),
                None => return refuse_login_at_deadline(started_at + MIN_REFUSAL_DELAY).await,
            },
            PresentedCredentials::Missing => return Err(TunnelRefusal::Unauthorized),
        };
        let attempt = self.authenticators.login_limiter.begin_attempt(source, user).await;
        let attempt = attempt.map_err(|retry_after| TunnelRefusal::TooManyRequests { retry_after })?;
        match self.authenticate(settings, &request).await {
            Ok(Some(client)) => {
                attempt.end_without_failure();
                self.admit_authenticated(&request, client)
            }
            Ok(None) => {
                drop(attempt);
                refuse_login_at_deadline(started_at + MIN_REFUSAL_DELAY).await
            }
            Err(refusal) => {
                attempt.end_without_failure();
                Err(refusal)
            }
        }
    }

    /// Authenticates a client. Returns `None` if the credentials are invalid.
    async fn authenticate(
        &self,
        settings: &ActiveSettings,
        request: &TunnelRequest,
    ) -> Result<Option<AuthenticatedClient>, TunnelRefusal> {
        let (method, auth_result) = match &request.credentials {
            PresentedCredentials::Password { user, password } => {
                match settings.policy_settings.find_user_with_auth_group(user).is_none()
                    && !settings.policy_settings.radius.is_empty()
                {
                    true => (AuthMethod::Radius, self.check_radius(settings, request, user, password).await?),
                    false => (AuthMethod::Password, self.check_password(settings, user, password).await?),
                }
            }
            PresentedCredentials::Certificate(chain) => {
                let (method, radius_grant) = (AuthMethod::Certificate, RadiusGrant::default());
                let auth_result = settings.certificate_auth_groups.verify_chain_and_identify_user(chain);
                let to_client = |(auth_group_name, user, login_credentials)| AuthenticatedClient {
                    user,
                    auth_group_name,
                    method,
                    login_credentials,
                    radius_grant,
                };
                (method, auth_result.map(to_client))
            }
            PresentedCredentials::Token(_) | PresentedCredentials::Missing => return Ok(None),
        };
        self.counters.count_authentication(method, auth_result.is_ok());
        if let Err(LoginRefusal { user, reason }) = &auth_result
            && let Some(count) = self.counters.admit_refused_login_log_line(method, Instant::now())
        {
            let method_name = method.into_str();
            tracing::info!(user = ?user, source = %request.source, by = method_name, why = reason, count, "tunnel login refused");
        }
        Ok(auth_result.ok())
    }

    /// Checks a password against the policy's users. The outer error means that the check is temporarily
    /// unavailable.
    async fn check_password(
        &self,
        settings: &ActiveSettings,
        user: &str,
        password: &str,
    ) -> Result<Result<AuthenticatedClient, LoginRefusal>, TunnelRefusal> {
        let entry = settings.policy_settings.find_user_with_auth_group(user);
        let hash = entry.map(|(entry, _)| entry.password_hash.clone());
        let busy_error =
            || TunnelRefusal::Unavailable("too many clients are logging in at the same time".to_owned());
        let is_match = self
            .authenticators
            .password_verifiers
            .verify(password.to_owned(), hash)
            .await
            .ok_or_else(busy_error)?;
        Ok(match entry {
            Some((entry, group)) if is_match => Ok(AuthenticatedClient {
                user: user.to_owned(),
                auth_group_name: group.name.to_string(),
                method: AuthMethod::Password,
                login_credentials: LoginCredentials::Password(fingerprint(&entry.password_hash)),
                radius_grant: RadiusGrant::default(),
            }),
            Some(_) => Err(LoginRefusal::new(user, "wrong password")),
            None => Err(LoginRefusal::new(user, "the policy has no such user")),
        })
    }

    /// Like `check_password`, but queries the RADIUS servers.
    async fn check_radius(
        &self,
        settings: &ActiveSettings,
        request: &TunnelRequest,
        user: &str,
        password: &str,
    ) -> Result<Result<AuthenticatedClient, LoginRefusal>, TunnelRefusal> {
        let unavailable = |reason: &str| {
            tracing::error!("cannot authenticate user {user:?} with RADIUS: {reason}");
            TunnelRefusal::Unavailable("the authentication server is unavailable".to_owned())
        };
        let secret = settings.radius_secret.as_ref().map_err(|reason| unavailable(reason))?;
        let source = request.source.ip().to_canonical().to_string();
        let attempt =
            LoginAttempt { user, password, calling_station_id: &source, nas_identifier: "tidegate" };
        let (method, login_credentials) = (AuthMethod::Radius, LoginCredentials::Radius);
        match self.authenticators.radius.authenticate(&settings.policy_settings, secret, attempt).await {
            RadiusVerdict::Accepted(auth_group_name, radius_grant) => Ok(Ok(AuthenticatedClient {
                user: user.to_owned(),
                auth_group_name,
                method,
                login_credentials,
                radius_grant,
            })),
            RadiusVerdict::Rejected(reason) => Ok(Err(LoginRefusal::new(user, &reason))),
            RadiusVerdict::Unavailable(reason) => Err(unavailable(&reason)),
        }
    }

    fn admit_authenticated(
        self: &Arc<Self>,
        request: &TunnelRequest,
        client: AuthenticatedClient,
    ) -> Result<TunnelParams, TunnelRefusal> {
        let mut federations = lock(&self.federations);
        // Reload the settings under the lock, because they may have changed while the credentials were
        // checked. Any later change re-evaluates all federations (shared VPN logins), including this one.
        let settings = self.settings.load_full().ok_or(TunnelRefusal::Unauthorized)?;
        let group = settings
            .policy_settings
            .auth_group(&client.auth_group_name)
            .ok_or(TunnelRefusal::Unauthorized)?;
        let admission = AdmissionRequest {
            radius_grant: client.radius_grant,
            ..build_admission_request(request, group)?
        };
        let identity = Identity {
            user: client.user,
            auth_group: client.auth_group_name,
            device: request.device_name.clone(),
            federation_header: request.federation_name.clone(),
        };
        let randomness = AdmissionRandomValues {
            new_federation_id: FederationId(rand::random()),
            reconnect_seed: Seed(rand::random()),
        };
        let now = self.clock.now();
        let admitted = federations.admit_by_login(
            identity.clone(),
            client.login_credentials,
            &admission,
            &settings.policy_settings,
            randomness,
            now,
        );
        drop(federations);
        let admitted = admitted.map_err(|reason: AdmissionError| {
            tracing::warn!(
                user = identity.user,
                group = identity.auth_group,
                "a client authenticated successfully, but the gateway refused its tunnel: {reason}"
            );
            match reason {
                AdmissionError::CredentialsRevoked => TunnelRefusal::Unauthorized,
                _ => TunnelRefusal::Unavailable(reason.to_string()),
            }
        })?;
        if let Some(granted) = client
            .radius_grant
            .framed_address
            .filter(|ip| admitted.assigned_ipv4_and_ipv6[0] != Some((*ip).into()))
        {
            tracing::warn!(
                user = identity.user,
                group = identity.auth_group,
                "RADIUS assigned the address {granted} to a VPN client, but the gateway gave the client a \
                 different address. Check that {granted} is free and inside the `pool` of the client's \
                 group"
            );
        }
        tracing::info!(
            user = identity.user, app = admission.app_name, source = %request.source, by = client.method.into_str(),
            federation = %admitted.federation, "tunnel client authenticated"
        );
        Ok(self.open_tunnel(request, group, &admission, admitted))
    }

    /// Admits a client by its reconnect token. Returns `None` if the token is refused.
    fn admit_by_token(self: &Arc<Self>, request: &TunnelRequest, token_text: &str) -> Option<TunnelParams> {
        let now = self.clock.now();
        let admit_result = Token::parse(token_text).map_err(|_| TokenRefusal::Unknown).and_then(|token| {
            let mut federations = lock(&self.federations);
            let settings = self.settings.load_full().ok_or(TokenRefusal::Unknown)?;
            let group = federations.get(&token.federation_id).map(|it| it.user_and_device.auth_group.clone());
            let group = group.and_then(|group| settings.policy_settings.auth_group(&group));
            let group = group.cloned().ok_or(TokenRefusal::Unknown)?;
            // The group does not allow this kind of tunnel, so a login with credentials would be refused too.
            let admission = build_admission_request(request, &group).map_err(|_| TokenRefusal::Disabled)?;
            let admitted = federations.admit_by_token(
                &token,
                &request.tls_exporter,
                &admission,
                &settings.policy_settings,
                now,
            )?;
            Ok((group, admission, admitted))
        });
        self.counters.count_authentication(AuthMethod::Token, admit_result.is_ok());
        match admit_result {
            Ok((group, admission, admitted)) => {
                tracing::info!(
                    app = admission.app_name, source = %request.source, federation = %admitted.federation,
                    "tunnel client reconnected with a token"
                );
                Some(self.open_tunnel(request, &group, &admission, admitted))
            }
            Err(reason) => {
                if let Some(count) = self.counters.count_refused_token(reason, Instant::now()) {
                    let reason = reason.into_str();
                    tracing::info!(source = %request.source, reason, count, "reconnect token refused");
                }
                None
            }
        }
    }

    fn open_tunnel(
        self: &Arc<Self>,
        request: &TunnelRequest,
        group: &AuthGroup,
        admission: &AdmissionRequest,
        admitted: AdmittedClient,
    ) -> TunnelParams {
        admitted
            .replaced_tunnel
            .and_then(|id| self.tunnels.get(id))
            .inspect(|replaced| replaced.handle.close_as_replaced());
        let reconnect_seed =
            admitted.reconnect_seed.map(|seed| IssuedReconnectSeed { federation: admitted.federation, seed });
        for other in admitted.tunnels_needing_reconnect_seed.iter().filter_map(|id| self.tunnels.get(*id)) {
            reconnect_seed.into_iter().for_each(|seed| other.handle.send_reconnect_seed(seed));
        }
        let tunnel =
            Tunnel::new(admission.tunnel_id, request.tunnel.clone(), admitted.assigned_ipv4_and_ipv6);
        self.tunnels.register_tunnel(&tunnel);
        self.wake_federation_replication();
        let host = |ip: &IpAddr| IpNet::from(*ip);
        let targets = (!admission.is_full_tunnel).then(|| group.app_tunnel_destinations.clone());
        let default_routes = [Ipv4Net::default().into(), Ipv6Net::default().into()];
        let routes = targets.clone().unwrap_or_else(|| default_routes.to_vec());
        let has_address_family =
            |route: &IpNet| admitted.assigned_ipv4_and_ipv6[usize::from(route.addr().is_ipv6())].is_some();
        let weak_gateway = self.weak_ref();
        TunnelParams {
            client_addresses: admitted.assigned_ipv4_and_ipv6.iter().flatten().map(host).collect(),
            routes: routes.into_iter().filter(has_address_family).collect(),
            dpd_timeout: Duration::from_secs(group.dpd_s.into()),
            dns_servers: if request.wants_dns { group.dns_servers.clone() } else { Vec::new() },
            search_domains: if request.wants_dns { group.search_domains.clone() } else { Vec::new() },
            reconnect_seed,
            sink: Box::new(ClientPacketSink {
                tunnels: self.tunnels.clone(),
                tunnel,
                allowed_destinations: targets.map(Into::into),
                last_allowed_dst: None,
                unflushed_packets_and_bytes: (0, 0),
                on_disconnect: Box::new(move |id| {
                    if let Some(gateway) = weak_gateway.upgrade() {
                        gateway.on_tunnel_closed(id);
                    }
                }),
            }),
        }
    }

    fn on_tunnel_closed(&self, id: TunnelId) {
        lock(&self.federations).remove_closed_tunnel(id, self.clock.now());
        self.log_tunnel_down(id);
        self.wake_federation_replication();
    }

    /// Logs the tunnel's user and addresses, so that logged connections can be attributed to the user.
    fn log_tunnel_up(&self, id: TunnelId, handle: &TunnelHandle) {
        let Some(tunnel) = self.tunnels.get(id) else { return };
        let record = lock(&self.federations).tunnel_owner(id).map(|(identity, app)| TunnelRecord {
            user: identity.user.clone(),
            auth_group: identity.auth_group.clone(),
            device: identity.device.clone(),
            app: app.to_owned(),
            outer_address: handle.remote_address().to_string(),
            inner_addresses: tunnel.client_addresses.iter().flatten().map(ToString::to_string).collect(),
            duration_s: None,
        });
        if let Some(record) = record {
            self.flow_logs.log_tunnel(&record);
            lock(&self.logged_tunnels).insert(id, (Instant::now(), record));
        }
    }

    fn log_tunnel_down(&self, id: TunnelId) {
        let logged = lock(&self.logged_tunnels).remove(&id);
        if let Some((since, record)) = logged {
            let duration_s = Some(since.elapsed().as_secs_f64());
            self.flow_logs.log_tunnel(&TunnelRecord { duration_s, ..record });
        }
    }
}

/// Waits until `deadline` and returns the same refusal for all kinds of invalid credentials.
async fn refuse_login_at_deadline(deadline: Instant) -> Result<TunnelParams, TunnelRefusal> {
    tokio::time::sleep_until(deadline.into()).await;
    Err(TunnelRefusal::Unauthorized)
}

/// Builds the admission request from a client's request. Fails if its group does not allow that kind of
/// tunnel.
fn build_admission_request(
    request: &TunnelRequest,
    group: &AuthGroup,
) -> Result<AdmissionRequest, TunnelRefusal> {
    let is_full_tunnel = match request.tunnel_kind {
        Some(kind) => kind == TunnelKind::Full,
        // A client that names neither a tunnel kind nor an app gets a full tunnel if its group allows one.
        None => request.app_name.is_none() && group.full_tunnel,
    };
    if is_full_tunnel && !group.full_tunnel {
        return Err(TunnelRefusal::Forbidden(format!(
            "users in group {} may not open a full tunnel. The gateway's administrator can allow it with \
             `full_tunnel = true`",
            group.name
        )));
    }
    if !is_full_tunnel && group.app_tunnel_destinations.is_empty() {
        return Err(TunnelRefusal::Forbidden(format!(
            "users in group {} may not open a tunnel for a single app. Open a full tunnel, or ask the \
             gateway's administrator to list the allowed destinations in the group's `targets`",
            group.name
        )));
    }
    Ok(AdmissionRequest {
        app_name: request.app_name.clone().unwrap_or_default(),
        is_full_tunnel,
        supports_ipv6: request.tunnel.mtu() >= TUNNEL_MTU.into(),
        supports_reconnect_seed: request.supports_reconnect_seed,
        tunnel_id: TunnelId(request.tunnel.id()),
        radius_grant: RadiusGrant::default(),
    })
}
