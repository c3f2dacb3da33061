//! Starts, stops and reconfigures the gateway according to the policy, the node configuration and the
//! redundancy group state.

use super::certificates::{CertificateGroups, certificates};
use super::routes::routes;
use super::secret::{KEY_BYTES_MAX, named_in_secret, read_private, secret};
use super::wires::Wires;
use super::{Gateway, Settings, copies, endpoints, peers, radius, unreachable};
use crate::parts::core::NodeCore;
use crate::parts::groups::Redundancy;
use crate::parts::journal::Happening;
use crate::parts::replicate::Replication;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::lock;
use tidegate_gateway_net::gatekeeper::Gatekeeper;
use tidegate_gateway_net::server::{GatewayServer, ServerConfig};
use tidegate_netlink::{TunnelRoutes, WayToTunnels};
use tidegate_rules::GatewaySettings;
use tidegate_sync::cluster::ClusterId;
use tidegate_tunnels::socket::GatewaySocket;
use tokio::time::MissedTickBehavior;

/// Maximum number of concurrent connections. Further clients are refused.
const CONNECTIONS_MAX: usize = 50_000;
/// Maximum number of concurrent handshakes, about as many as two CPUs finish in a second. With more, clients
/// time out while their handshake is queued, and the work is wasted.
const HANDSHAKES_MAX: usize = 512;
/// Timeout for establishing a tunnel (B4).
const UP_WITHIN: Duration = Duration::from_secs(30);
/// Interval for expiring federations (shared VPN logins) and retrying a failed gateway setup.
const LOOK: Duration = Duration::from_secs(1);

/// A running server and its settings.
struct Running {
    settings: Arc<GatewaySettings>,
    /// The cluster ID that was used to derive the server's secret.
    cluster: Option<ClusterId>,
    server: GatewayServer,
}

/// Runs the gateway's background tasks. Never returns.
pub(crate) async fn follow(
    core: Arc<NodeCore>,
    gateway: Arc<Gateway>,
    redundancy: Arc<Redundancy>,
    replication: Arc<Replication>,
) {
    tokio::join!(
        keep(&core, &gateway, &redundancy),
        copies::follow(core.clone(), gateway.clone(), replication),
        endpoints::follow(&core, &gateway),
        peers::log_tunnels(&gateway),
        unreachable::run(&core, &gateway),
    );
}

async fn keep(core: &NodeCore, gateway: &Arc<Gateway>, redundancy: &Redundancy) {
    let (mut policies, mut shown) = (core.delivery.policies(), redundancy.shown());
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut wires, mut running, mut held): (Wires, Option<Running>, bool) = (Wires::default(), None, false);
    // The current errors of CONNECT-IP and WireGuard, in that order.
    let mut problems: [Option<String>; 2] = Default::default();
    loop {
        let policy = policies.borrow_and_update().policy.clone();
        let wanted = policy.as_ref().and_then(|policy| policy.gateway()).cloned();
        let turned = shown.borrow_and_update().clone();
        let place = policy.as_ref().and_then(|policy| policy.gateway_place());
        let holds = place.and_then(|it| turned.group(it.group)).is_some_and(|group| group.turn != 0);
        // Update the routes first, so that clients are reachable on their new node before it admits them.
        core.mirror
            .set_tunnels(policy.as_deref().map_or_else(TunnelRoutes::default, |it| routes(core, it, holds)));
        let cluster = core.membership.cluster().and_then(|it| named_in_secret(&it.state().borrow()));
        let is_new = running.as_ref().map(|it| &it.settings) != wanted.as_ref()
            || running.as_ref().is_some_and(|it| it.cluster != cluster);
        if is_new || problems[0].is_some() || gateway.lacks_secret() {
            problems[0] = go_by(core, gateway, (wanted, cluster), &mut wires, &mut running).await.err();
        }
        let of_peers = policy.as_ref().and_then(|policy| policy.wireguard());
        problems[1] = peers::go_by(core, gateway, (of_peers, holds), &mut wires).await.err();
        gateway.note_problem(core, problems.iter().flatten().cloned().reduce(|a, b| format!("{a}; {b}")));
        if holds != held {
            gateway.turn(core, holds);
            held = holds;
        }
        tokio::select! {
            _ = look.tick() => {
                gateway.age();
                ask_for_holder(core);
            }
            changed = policies.changed() => if changed.is_err() { return std::future::pending().await },
            _ = shown.changed() => {}
        }
    }
}

/// Reconfirms the neighbour entries for the virtual addresses through which this node reaches the active
/// gateway node. Another node may have become active, and its address announcement may have been missed.
fn ask_for_holder(core: &NodeCore) {
    let way = core.mirror.updates().borrow().derived.tunnels.way;
    if let WayToTunnels::Through { port, holder, .. } = way {
        holder.into_iter().flatten().for_each(|address| core.resolver.confirm(port, address));
    }
}

/// Applies the tunnel gateway settings, and starts, restarts or stops the server as needed.
async fn go_by(
    core: &NodeCore,
    gateway: &Arc<Gateway>,
    (wanted, cluster): (Option<Arc<GatewaySettings>>, Option<ClusterId>),
    wires: &mut Wires,
    running: &mut Option<Running>,
) -> Result<(), String> {
    let Some(wanted) = wanted else {
        gateway.settings.store(None);
        if let Some(Running { server, .. }) = running.take() {
            server.close();
        }
        return Ok(());
    };
    let (groups, unusable) = CertificateGroups::new(&wanted);
    let radius_secret = match wanted.radius.is_empty() {
        true => Err("the policy has no [[radius]] section".to_owned()),
        false => radius::read_secret(core.config.gateway.radius_secret.as_deref()),
    };
    let settings = Settings { policy: wanted.clone(), certificates: groups, radius_secret, unusable };
    let before = gateway.settings.swap(Some(Arc::new(settings)));
    let before = before.as_ref().map(|before| &*before.policy);
    let ended = lock(&gateway.federations).go_by(&wanted, before, gateway.started.reading());
    gateway.tunnels.close(ended, "the policy has changed");
    gateway.tell_others();
    let serves_as_before = |it: &Running| {
        let same = |a: &GatewaySettings| (a.port, a.group, a.certificate.clone(), authorities(a));
        same(&it.settings) == same(&wanted) && it.cluster == cluster
    };
    if let Some(it) = running.as_mut().filter(|it| serves_as_before(it)) {
        it.settings = wanted;
        return Ok(());
    }
    let key = read_key(core.config.gateway.key.as_deref())?;
    let chain = certificates(&wanted.certificate)
        .map_err(|why| format!("cannot use the certificate in the policy's [gateway] section: {why}"))?;
    let (outer, wakers) = wires.quic(core, gateway).await?;
    if let Some(Running { server, .. }) = running.take() {
        server.close();
    }
    let socket = GatewaySocket::new(outer, wakers, wanted.port);
    let config = ServerConfig {
        certificates: chain,
        client_cas: gateway.settings.load().as_ref().map_or(Vec::new(), |it| it.certificates.authorities()),
        secret: secret(&key, wanted.group, cluster),
        key,
        connections_max: CONNECTIONS_MAX,
        handshakes_max: HANDSHAKES_MAX,
        up_within: UP_WITHIN,
    };
    let gatekeeper: Arc<dyn Gatekeeper> = gateway.clone();
    let _in_runtime = gateway.runtime.enter();
    let server = GatewayServer::start(socket, config, gatekeeper).map_err(|e| e.to_string())?;
    tracing::info!(group = wanted.group.0, port = wanted.port, "the tunnel gateway is listening");
    *running = Some(Running { settings: wanted, cluster, server });
    Ok(())
}

fn authorities(settings: &GatewaySettings) -> Vec<Arc<str>> {
    settings.auth_groups.iter().filter_map(|group| group.ca.clone()).collect()
}

/// Reads the certificate's private key from a file that only the daemon may read.
fn read_key(file: Option<&Path>) -> Result<PrivateKeyDer<'static>, String> {
    let file = file.ok_or(
        "the policy has a [gateway] section, but this node has no private key for the gateway's certificate; \
         set `key` under [gateway] in node.toml to the path of the key file",
    )?;
    let unusable =
        |why: String| format!("cannot use the tunnel gateway's key file {}: {why}", file.display());
    PrivateKeyDer::from_pem_slice(&read_private(file, KEY_BYTES_MAX).map_err(unusable)?)
        .map_err(|e| unusable(e.to_string()))
}

impl Gateway {
    /// Takes over the gateway if `holds` is true, which means that this node became active for its group.
    /// Otherwise releases the gateway and closes all tunnels.
    fn turn(&self, core: &NodeCore, holds: bool) {
        let now = self.started.reading();
        if holds {
            lock(&self.federations).take_over(now);
            // The policy may have revoked access while no node was serving the gateway.
            if let Some(settings) = self.settings.load_full() {
                let ended = lock(&self.federations).go_by(&settings.policy, None, now);
                self.tunnels.close(ended, "the policy has changed");
            }
            let federations = lock(&self.federations).all().count() as u64;
            let peers =
                self.tunnels.wireguard().look(|it, _| it.peers().filter(|it| it.endpoint.is_some()).count());
            core.journal
                .note(Happening::GatewayServes { federations: federations + peers.unwrap_or(0) as u64 });
        } else {
            lock(&self.federations).let_go();
            let all = self.tunnels.all();
            self.tunnels.close(
                all.iter().map(|tunnel| tunnel.id),
                "the firewall node that served this tunnel is no longer the active VPN gateway",
            );
        }
        self.tell_others();
    }

    fn age(&self) {
        let Some(settings) = self.settings.load_full() else { return };
        let now = self.started.reading();
        let all = self.tunnels.all();
        let mut federations = lock(&self.federations);
        for tunnel in &all {
            tunnel.last_packet().inspect(|at| federations.pass(tunnel.id, *at));
        }
        let ended = federations.age(&settings.policy, now);
        drop(federations);
        if !ended.is_empty() {
            self.tunnels.close(ended, "the session has expired; authenticate again");
        }
        self.tell_others();
    }

    fn note_problem(&self, core: &NodeCore, problem: Option<String>) {
        let mut known = lock(&self.problem);
        if let Some(problem) = problem.as_ref().filter(|problem| known.as_ref() != Some(*problem)) {
            tracing::error!("the VPN gateway is not running: {problem}");
            core.journal.note(Happening::GatewayFailed { cause: problem.clone() });
        }
        *known = problem;
    }
}
