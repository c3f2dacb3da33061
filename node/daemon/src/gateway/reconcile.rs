//! Starts, stops and reconfigures the gateway according to the policy, the node configuration and the
//! redundancy group state.

use super::certificates::{CertificateGroups, parse_pem_certificates};
use super::ports::GatewayPorts;
use super::report::log_unknown_wireguard_peers;
use super::routes::tunnel_routes;
use super::secret::{KEY_FILE_BYTES_MAX, derive_shared_gateway_secret, read_private_file};
use super::{ActiveSettings, Gateway, endpoints, node_access, peers, radius, replication, unreachable};
use crate::core::NodeCore;
use crate::core::journal::event;
use crate::redundancy::RedundancyState;
use crate::replication::NodeReplicationState;
use crate::services::ZoneServicesStatus;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_gateway_net::gatekeeper::TunnelAuthenticator;
use tidegate_gateway_net::server::{GatewayServer, ServerConfig};
use tidegate_netlink::{TunnelPath, TunnelRoutes};
use tidegate_rules::GatewaySettings;
use tidegate_sync::cluster::ClusterId;
use tidegate_tunnels::socket::GatewaySocket;
use tidegate_util::lock;
use tokio::time::MissedTickBehavior;

/// Maximum number of concurrent connections. Further clients are refused.
const CONNECTIONS_MAX: usize = 50_000;
/// Maximum number of concurrent handshakes, about as many as two CPUs finish in a second. With more, clients
/// time out while their handshake is queued, and the work is wasted.
const CONCURRENT_HANDSHAKES_MAX: usize = 512;
/// Timeout for establishing a tunnel (B4).
const TUNNEL_SETUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval for expiring federations (shared VPN logins) and retrying a failed gateway setup.
const RECONCILE_TICK_INTERVAL: Duration = Duration::from_secs(1);

/// A running server and its settings.
struct RunningServer {
    settings: Arc<GatewaySettings>,
    /// The cluster ID that was used to derive the server's secret.
    cluster_id: Option<ClusterId>,
    server: GatewayServer,
}

/// Runs the gateway's background tasks. Never returns.
pub(crate) async fn run_gateway(
    core: Arc<NodeCore>,
    gateway: Arc<Gateway>,
    redundancy: Arc<RedundancyState>,
    replication: Arc<NodeReplicationState>,
    services: Arc<ZoneServicesStatus>,
) {
    tokio::join!(
        run_reconciler(&core, &gateway, &redundancy),
        replication::subscribe_to_other_nodes(core.clone(), gateway.clone(), replication),
        endpoints::run_peer_endpoint_resolver(&core, &gateway),
        peers::log_wireguard_tunnel_events(&gateway),
        log_unknown_wireguard_peers(&gateway),
        super::saved_peers::restore(&gateway, &core.config.cluster.state_directory),
        unreachable::maintain_unreachable_routes(&core, &gateway),
        node_access::maintain_node_access(&core, &gateway, services),
    );
}

async fn run_reconciler(core: &NodeCore, gateway: &Arc<Gateway>, redundancy: &RedundancyState) {
    let (mut policies, mut election_updates) =
        (core.update_delivery.subscribe_policy(), redundancy.watch_election());
    let mut tick = tokio::time::interval(RECONCILE_TICK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut ports, mut running, mut was_active): (GatewayPorts, Option<RunningServer>, bool) =
        (GatewayPorts::default(), None, false);
    let mut connect_ip_error: Option<String> = None;
    loop {
        let policy = policies.borrow_and_update().policy.clone();
        let desired = policy.as_ref().and_then(|policy| policy.gateway()).cloned();
        let election = election_updates.borrow_and_update().clone();
        let binding = policy.as_ref().and_then(|policy| policy.gateway_binding());
        let is_active = binding
            .and_then(|it| election.group(it.group))
            .is_some_and(|group| group.address_announcement_seq != 0);
        // Update the routes first, so that clients are reachable on their new node before it admits them.
        core.kernel_mirror.set_tunnel_routes(
            policy.as_deref().map_or_else(TunnelRoutes::default, |it| tunnel_routes(core, it, is_active)),
        );
        let cluster_id = core.membership.cluster().map(|it| it.subscribe_state().borrow().cluster);
        let has_changed = running.as_ref().map(|it| &it.settings) != desired.as_ref()
            || running.as_ref().is_some_and(|it| it.cluster_id != cluster_id);
        if has_changed || connect_ip_error.is_some() || gateway.is_radius_secret_missing() {
            connect_ip_error =
                reconcile_tunnel_server(core, gateway, desired, cluster_id, &mut ports, &mut running)
                    .await
                    .err();
        }
        let wireguard_settings = policy.as_ref().and_then(|policy| policy.wireguard());
        let wireguard_error: Option<String> =
            peers::apply_wireguard_settings(core, gateway, wireguard_settings, is_active, &mut ports)
                .await
                .err();
        gateway.set_startup_error(
            core,
            connect_ip_error.clone().into_iter().chain(wireguard_error).reduce(|a, b| format!("{a}; {b}")),
        );
        if is_active != was_active {
            gateway.set_active(core, is_active);
            was_active = is_active;
        }
        tokio::select! {
            _ = tick.tick() => {
                gateway.expire_federations();
                probe_active_gateway_neighbours(core);
            }
            changed = policies.changed() => if changed.is_err() { return std::future::pending().await },
            _ = election_updates.changed() => {}
        }
    }
}

/// Reconfirms the neighbour entries for the virtual addresses through which this node reaches the active
/// gateway node. Another node may have become active, and its address announcement may have been missed.
fn probe_active_gateway_neighbours(core: &NodeCore) {
    let tunnel_route = core.kernel_mirror.subscribe_updates().borrow().forwarding_state.tunnel_routes.path;
    if let TunnelPath::ViaActiveNode { port, virtual_addresses: active_addresses, .. } = tunnel_route {
        active_addresses
            .into_iter()
            .flatten()
            .for_each(|address| core.neighbour_resolver.request_probe(port, address));
    }
}

/// Applies the tunnel gateway settings, and starts, restarts or stops the server as needed.
async fn reconcile_tunnel_server(
    core: &NodeCore,
    gateway: &Arc<Gateway>,
    desired: Option<Arc<GatewaySettings>>,
    cluster_id: Option<ClusterId>,
    ports: &mut GatewayPorts,
    running: &mut Option<RunningServer>,
) -> Result<(), String> {
    let Some(desired) = desired else {
        gateway.settings.store(None);
        if let Some(RunningServer { server, .. }) = running.take() {
            server.close();
        }
        return Ok(());
    };
    let (groups, ca_errors) = CertificateGroups::new(&desired);
    let radius_secret = match desired.radius.is_empty() {
        true => Err("the policy has no [[radius]] section".to_owned()),
        false => radius::read_secret(core.config.gateway_secret_files.radius_secret.as_deref()),
    };
    let settings = ActiveSettings {
        policy_settings: desired.clone(),
        certificate_auth_groups: groups,
        radius_secret,
        ca_errors,
    };
    let before = gateway.settings.swap(Some(Arc::new(settings)));
    let before = before.as_ref().map(|before| &*before.policy_settings);
    let ended_tunnels = lock(&gateway.federations).apply_settings(&desired, before, gateway.clock.now());
    gateway.tunnels.close(ended_tunnels, "the policy has changed");
    gateway.wake_federation_replication();
    let can_keep_server = |current: &RunningServer| {
        let server_identity = |a: &GatewaySettings| {
            (a.port, a.redundancy_group, a.certificate_chain_pem.clone(), client_ca_pems(a))
        };
        server_identity(&current.settings) == server_identity(&desired) && current.cluster_id == cluster_id
    };
    if let Some(current) = running.as_mut().filter(|current| can_keep_server(current)) {
        current.settings = desired;
        return Ok(());
    }
    let key = read_certificate_key(core.config.gateway_secret_files.private_key.as_deref())?;
    let chain = parse_pem_certificates(&desired.certificate_chain_pem).map_err(|reason| {
        format!("cannot use the certificate in the policy's [gateway] section: {reason}")
    })?;
    let (quic_port, wakers) = ports.ensure_quic_port(core, gateway).await?;
    let config = ServerConfig {
        certificates: chain,
        client_cas: gateway
            .settings
            .load()
            .as_ref()
            .map_or(Vec::new(), |it| it.certificate_auth_groups.ca_certificates()),
        cluster_secret: derive_shared_gateway_secret(&key, desired.redundancy_group, cluster_id),
        key,
        connections_max: CONNECTIONS_MAX,
        handshakes_max: CONCURRENT_HANDSHAKES_MAX,
        tunnel_setup_timeout: TUNNEL_SETUP_TIMEOUT,
    };
    if let Some(RunningServer { server, .. }) = take_server_to_replace(running, &config)? {
        server.close();
    }
    let socket: Arc<GatewaySocket> = GatewaySocket::new(quic_port, wakers, desired.port);
    let gatekeeper: Arc<dyn TunnelAuthenticator> = gateway.clone();
    let _runtime_guard = gateway.runtime.enter();
    let server = GatewayServer::start(socket, config, gatekeeper).map_err(|e| e.to_string())?;
    tracing::info!(
        group = desired.redundancy_group.0,
        port = desired.port,
        "the tunnel gateway is listening"
    );
    *running = Some(RunningServer { settings: desired, cluster_id, server });
    Ok(())
}

/// Takes the server out of `running` if its replacement can start with `config`. The replacement cannot simply
/// be started first, because creating its socket takes all packets away from the running server.
fn take_server_to_replace<S>(running: &mut Option<S>, config: &ServerConfig) -> Result<Option<S>, String> {
    config.validate().map_err(|e| e.to_string())?;
    Ok(running.take())
}

fn client_ca_pems(settings: &GatewaySettings) -> Vec<Arc<str>> {
    settings.auth_groups.iter().filter_map(|group| group.client_ca_pem.clone()).collect()
}

/// Reads the certificate's private key from a file that only the daemon may read.
fn read_certificate_key(file: Option<&Path>) -> Result<PrivateKeyDer<'static>, String> {
    let file = file.ok_or(
        "the policy has a [gateway] section, but this node has no private key for the gateway's certificate; \
         set `key` under [gateway] in node.toml to the path of the key file",
    )?;
    let key_error =
        |reason: String| format!("cannot use the tunnel gateway's key file {}: {reason}", file.display());
    PrivateKeyDer::from_pem_slice(&read_private_file(file, KEY_FILE_BYTES_MAX).map_err(key_error)?)
        .map_err(|e| key_error(e.to_string()))
}

impl Gateway {
    /// Takes over the gateway if `is_active` is true, which means that this node became active for its group.
    /// Otherwise releases the gateway and closes all tunnels.
    fn set_active(&self, core: &NodeCore, is_active: bool) {
        let now = self.clock.now();
        if is_active {
            lock(&self.federations).become_active_gateway(now);
            // The policy may have revoked access while no node was serving the gateway.
            if let Some(settings) = self.settings.load_full() {
                let ended_tunnels =
                    lock(&self.federations).apply_settings(&settings.policy_settings, None, now);
                self.tunnels.close(ended_tunnels, "the policy has changed");
            }
            let federations = lock(&self.federations).iter().count() as u64;
            let peers = self
                .tunnels
                .wireguard()
                .with_device(|it, _| it.peer_statuses().filter(|it| it.endpoint.is_some()).count());
            core.journal.record(event::gateway_activated(federations + peers.unwrap_or(0) as u64));
        } else {
            lock(&self.federations).become_standby_gateway();
            let tunnels = self.tunnels.all();
            self.tunnels.close(
                tunnels.iter().map(|tunnel| tunnel.id),
                "the firewall node that served this tunnel is no longer the active VPN gateway",
            );
        }
        self.wake_federation_replication();
    }

    fn expire_federations(&self) {
        let Some(settings) = self.settings.load_full() else { return };
        let now = self.clock.now();
        let tunnels = self.tunnels.all();
        let mut federations = lock(&self.federations);
        for tunnel in &tunnels {
            tunnel.last_packet_at().inspect(|at| federations.record_traffic(tunnel.id, *at));
        }
        let ended_tunnels = federations.apply_timeouts(&settings.policy_settings, now);
        drop(federations);
        if !ended_tunnels.is_empty() {
            self.tunnels.close(ended_tunnels, "the session has expired; authenticate again");
        }
        self.wake_federation_replication();
    }

    fn set_startup_error(&self, core: &NodeCore, error: Option<String>) {
        let mut last_error = lock(&self.startup_error);
        if let Some(error) = error.as_ref().filter(|error| last_error.as_ref() != Some(*error)) {
            tracing::error!("the VPN gateway cannot start with the active policy: {error}");
            core.journal.record(event::gateway_failed(error));
        }
        *last_error = error;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatched_key_keeps_running_server() {
        // Fails if a new certificate that does not match the node's key stops the running server.
        let [ours, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["vpn".to_owned()]).unwrap());
        let config_with = |certificate: &rcgen::Certificate| ServerConfig {
            certificates: vec![certificate.der().clone()],
            key: PrivateKeyDer::Pkcs8(ours.signing_key.serialize_der().into()),
            client_cas: Vec::new(),
            cluster_secret: [0; 32],
            connections_max: CONNECTIONS_MAX,
            handshakes_max: CONCURRENT_HANDSHAKES_MAX,
            tunnel_setup_timeout: TUNNEL_SETUP_TIMEOUT,
        };
        let mut running = Some("server");
        assert!(take_server_to_replace(&mut running, &config_with(&other.cert)).is_err());
        assert_eq!(take_server_to_replace(&mut running, &config_with(&ours.cert)), Ok(Some("server")));
        assert_eq!(running, None);
    }
}
