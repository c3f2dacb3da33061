//! Builds the gateway's status output, and reports unknown WireGuard peers.

use super::Gateway;
use crate::core::NodeCore;
use crate::redundancy::RedundancyState;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{
    AuthenticationCount, ClientPoolUsage, FederationInfo, GatewayClearRequest, GatewayClearResponse,
    GatewaySessions, GatewayStatus, ReasonCount, RevocationStatus, TunnelAppInfo, UsageCounts,
};
use tidegate_config::policy::now_unix_s;
use tidegate_dataplane::engine::gateway_yields_address;
use tidegate_dataplane::time::Now;
use tidegate_gateway::federation::{Federation, FederationApp};
use tidegate_gateway::gauge::PeakGauge;
use tidegate_gateway::token::FederationId;
use tidegate_gateway::wireguard::UnknownInitiator;
use tidegate_policy::{certificate_expiry_unix_s, crl_warning};
use tidegate_rules::AuthGroup;
use tidegate_tunnels::Tunnel;
use tidegate_util::{lock, unix_ms};

fn usage_counts(PeakGauge { current, peak, total_increments }: PeakGauge) -> UsageCounts {
    UsageCounts { current, peak, cumulative: total_increments }
}

/// Returns the group's revocation list status, or `None` if the group has no CA.
fn revocation_status(group: &AuthGroup) -> Option<RevocationStatus> {
    let crl_expiry_unix_s = group.issuers.iter().map(|issuer| issuer.crl_expiry_unix_s).min()?;
    let warnings = group.issuers.iter().filter_map(|issuer| crl_warning(issuer, Some(now_unix_s())));
    let warnings = warnings
        .map(|(warning, help)| format!("authentication group {} {warning}; {help}", group.name))
        .collect();
    Some(RevocationStatus {
        auth_group: group.name.to_string(),
        earliest_crl_expiry_unix_s: crl_expiry_unix_s,
        warnings,
    })
}

/// The status warns if the gateway's certificate expires within this time.
const CERTIFICATE_EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 24 * 3_600);
/// Minimum interval between log lines about unknown WireGuard peers.
const UNKNOWN_PEER_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Logs the key and address of the latest initiator that is not in the policy, once per interval. Never
/// returns.
pub(super) async fn log_unknown_wireguard_peers(gateway: &Gateway) {
    loop {
        tokio::time::sleep(UNKNOWN_PEER_LOG_INTERVAL).await;
        let latest: Option<UnknownInitiator> = gateway
            .tunnels
            .wireguard()
            .with_device_mut(|device, _| device.take_unknown_initiator())
            .flatten();
        if let Some(UnknownInitiator { public_key, source, initiations }) = latest {
            tracing::warn!(
                %public_key,
                %source,
                initiations,
                "refused a WireGuard handshake from a public key that is not in the policy; to admit this \
                 peer, add it with `tidegate gateway add-peer NAME --public-key KEY`"
            );
        }
    }
}

impl Gateway {
    /// Returns the lead of the WireGuard gateway's clock in seconds, or `None` if it is less than a second.
    pub(super) fn wireguard_clock_lead_s(&self) -> Option<u64> {
        let lead_ms: u64 =
            self.tunnels.wireguard().with_device(|device, now| device.clock_lead_ms(now, unix_ms()))?;
        (lead_ms >= 1_000).then_some(lead_ms / 1_000)
    }

    /// Returns the gateway's problems that degrade this node's status: a failure to start, kernel routes that
    /// could not be installed, an expiring certificate, an unreadable RADIUS secret and unusable CAs.
    pub(crate) fn health_problems(&self) -> Vec<String> {
        let problem = lock(&self.startup_error)
            .as_ref()
            .map(|it| format!("the VPN gateway cannot start with the active policy: {it}"));
        let settings = self.settings.load_full();
        let expiry_unix_s = settings
            .as_ref()
            .and_then(|settings| certificate_expiry_unix_s(&settings.policy_settings.certificate_chain_pem));
        let remaining = expiry_unix_s
            .map(|expiry_unix_s| Duration::from_secs((expiry_unix_s - now_unix_s()).max(0) as u64));
        let expiry_warning = remaining
            .filter(|remaining| *remaining < CERTIFICATE_EXPIRY_WARNING_PERIOD)
            .map(|remaining| match remaining.as_secs() / 86_400 {
                _ if remaining.is_zero() => {
                    "the tunnel gateway's certificate has expired, so clients refuse to connect; put a new \
                     certificate in the policy"
                        .to_owned()
                }
                days => {
                    let unit: &str = if days == 1 { "day" } else { "days" };
                    format!(
                        "the tunnel gateway's certificate expires in {days} {unit}; put a new certificate in \
                         the policy"
                    )
                }
            });
        let radius_error = settings.as_ref().and_then(|settings| {
            let reason = settings
                .radius_secret
                .as_ref()
                .err()
                .filter(|_| !settings.policy_settings.radius.is_empty())?;
            Some(format!("RADIUS users cannot log in: {reason}"))
        });
        let ca_errors = settings.iter().flat_map(|settings| settings.ca_errors.clone());
        let route_error: Option<String> = lock(&self.kernel_route_error).clone();
        problem
            .into_iter()
            .chain(route_error)
            .chain(expiry_warning)
            .chain(radius_error)
            .chain(ca_errors)
            .collect()
    }

    /// Returns the data for `gateway show`, or `None` if the policy has no gateway.
    pub(crate) fn status(&self, core: &NodeCore, redundancy: &RedundancyState) -> Option<GatewayStatus> {
        let policy = core.policy.active_policy()?.policy.clone();
        let (binding, settings) = (policy.gateway_binding()?, policy.gateway());
        let addresses = policy
            .groups()
            .iter()
            .filter(|it| it.id == binding.group)
            .flat_map(|it| &it.virtual_addresses)
            .filter(|(_, ip)| !gateway_yields_address(&policy, (*ip).into()));
        let addresses_with_port =
            |port: u16| addresses.clone().map(|(_, ip)| SocketAddr::new(*ip, port).to_string()).collect();
        let count = |(reason, count): (&str, u64)| ReasonCount { reason: reason.to_owned(), count };
        let problem = lock(&self.startup_error).clone();
        let is_active = redundancy
            .watch_election()
            .borrow()
            .group(binding.group)
            .is_some_and(|group| group.address_announcement_seq != 0);
        Some(GatewayStatus {
            node: core.name(),
            is_serving: is_active && problem.is_none(),
            problem,
            redundancy_group: binding.group.0,
            listen_addresses: binding.connect_ip_port.map(addresses_with_port).unwrap_or_default(),
            certificate_expiry_unix_s: settings
                .and_then(|it| certificate_expiry_unix_s(&it.certificate_chain_pem)),
            revocation: settings
                .iter()
                .flat_map(|it| &it.auth_groups)
                .filter_map(revocation_status)
                .collect(),
            pools: self.pool_usage(),
            authentications: self
                .counters
                .authentication_counts()
                .map(|(method, result, count)| AuthenticationCount {
                    method: method.to_owned(),
                    result: result.to_owned(),
                    count,
                })
                .collect(),
            tokens_refused: self.counters.refused_token_counts().map(count).collect(),
            dropped_packets: self.tunnels.drop_counts_by_reason().map(count).collect(),
            wireguard: policy.wireguard().map(|it| self.wireguard_status(it, addresses_with_port(it.port))),
        })
    }

    /// Returns this node's data for `gateway sessions`.
    pub(crate) fn sessions_report(&self, node: String) -> GatewaySessions {
        let (now, settings) = (self.clock.now(), self.settings.load_full());
        let short_lived = usage_counts(*lock(&self.tunnels_being_established));
        let peers = self.peer_statuses();
        let federations = lock(&self.federations);
        let gauges = federations.gauges();
        let to_info = |(id, federation): (&FederationId, &Federation)| {
            let group = settings.as_ref().and_then(|settings| {
                settings.policy_settings.auth_group(&federation.user_and_device.auth_group)
            });
            self.federation_info(*id, federation, group, now)
        };
        GatewaySessions {
            node,
            connecting_tunnels: short_lived,
            active_federations: usage_counts(gauges.cached_federations),
            dormant_federations: usage_counts(gauges.dormant_federations),
            federations: federations.iter().map(to_info).collect(),
            wireguard_peers: peers,
        }
    }

    fn federation_info(
        &self,
        id: FederationId,
        federation: &Federation,
        group: Option<&AuthGroup>,
        now: Now,
    ) -> FederationInfo {
        let seconds = |ms: u64| ms as f64 / 1e3;
        let seconds_until = |end: Option<Now>| end.map(|end| seconds(end.ms_since(now)));
        FederationInfo {
            id: id.to_string(),
            state: federation.state.into_str().to_owned(),
            user: federation.user_and_device.user.clone(),
            auth_group: federation.user_and_device.auth_group.clone(),
            device: federation.user_and_device.device.clone(),
            name: federation.user_and_device.federation_header.clone(),
            apps: federation.apps.iter().map(|(name, app)| self.app_info(name, app)).collect(),
            idle_s: seconds(now.ms_since(federation.last_packet_at)),
            expires_in_s: seconds_until(group.and_then(|group| federation.login_expires_at(group))),
            dormant_expires_in_s: seconds_until(group.and_then(|group| federation.dormant_expires_at(group))),
        }
    }

    fn app_info(&self, name: &str, app: &FederationApp) -> TunnelAppInfo {
        let tunnel: Option<Arc<Tunnel>> = app.tunnel.and_then(|tunnel| self.tunnels.get(tunnel.id));
        let [(rx_packets, rx_bytes), (tx_packets, tx_bytes)] =
            tunnel.as_ref().map_or([(0, 0); 2], |tunnel| {
                [
                    tunnel.traffic_by_direction[0].packets_and_bytes(),
                    tunnel.traffic_by_direction[1].packets_and_bytes(),
                ]
            });
        TunnelAppInfo {
            name: name.to_owned(),
            kind: if app.replicated_record.is_full_tunnel { "full" } else { "app" }.to_owned(),
            addresses: app.replicated_record.addresses.iter().flatten().map(ToString::to_string).collect(),
            connected: tunnel.is_some(),
            rx_packets,
            rx_bytes,
            tx_packets,
            tx_bytes,
        }
    }

    /// Implements `gateway clear`, which logs out the selected clients and closes their tunnels.
    pub(crate) fn log_out_clients(&self, request: &GatewayClearRequest) -> GatewayClearResponse {
        let matches = |id: &FederationId, federation: &Federation| {
            request.wireguard_peer.is_none()
                && request.federation_id.as_ref().is_none_or(|requested_id| *requested_id == id.to_string())
                && request.user.as_ref().is_none_or(|user| *user == federation.user_and_device.user)
        };
        let (tunnels, federations) =
            lock(&self.federations).end_matching_federations(matches, self.clock.now());
        let count = tunnels.len() as u64 + self.disconnect_peers(request);
        self.tunnels.close(tunnels, "an operator logged you out of the VPN; log in again");
        self.wake_federation_replication();
        GatewayClearResponse {
            ended_federations: federations as u64,
            closed_tunnels: count,
            unanswered_nodes: Vec::new(),
        }
    }

    fn pool_usage(&self) -> Vec<ClientPoolUsage> {
        let Some(settings) = self.settings.load_full() else { return Vec::new() };
        let federations = lock(&self.federations);
        let groups = settings.policy_settings.auth_groups.iter();
        let pools = groups.flat_map(|group| group.pool.iter().map(|pool| (group.name.to_string(), pool)));
        pools
            .map(|(group, pool)| {
                let (used, size) = federations.pool_used_and_total(pool);
                ClientPoolUsage { auth_group: group, pool: pool.to_string(), used, size: size as f64 }
            })
            .collect()
    }

    /// Returns the counts of tunnels being established (`short_lived`), logins that carry traffic (`cached`)
    /// and idle logins (`dormant`).
    pub(crate) fn client_counts_by_state(&self) -> [(&'static str, UsageCounts); 3] {
        let gauges = lock(&self.federations).gauges();
        let short_lived = *lock(&self.tunnels_being_established);
        [
            ("short_lived", short_lived),
            ("cached", gauges.cached_federations),
            ("dormant", gauges.dormant_federations),
        ]
        .map(|(state, gauge)| (state, usage_counts(gauge)))
    }

    /// Returns the (packets, bytes) totals received from clients and sent to clients, in that order.
    pub(crate) fn rx_tx_packets_and_bytes(&self) -> [(u64, u64); 2] {
        self.tunnels.packets_and_bytes_by_direction()
    }
}
