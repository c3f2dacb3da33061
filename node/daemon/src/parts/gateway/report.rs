//! Builds the gateway's status output.

use super::Gateway;
use crate::parts::core::NodeCore;
use crate::parts::groups::Redundancy;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::lock;
use tidegate_api::{
    AuthenticationCount, FederationShow, GatewayClear, GatewayCleared, GatewaySessions, GatewayShow,
    PoolShow, ReasonCount, RevocationShow, TallyShow, TunnelAppShow,
};
use tidegate_config::policy::now_unix_s;
use tidegate_dataplane::time::Now;
use tidegate_gateway::federation::{App, Federation};
use tidegate_gateway::tally::Tally;
use tidegate_gateway::token::FederationId;
use tidegate_policy::{list_warning, until_unix_s};
use tidegate_rules::AuthGroup;
use tidegate_tunnels::Tunnel;

fn show_tally(Tally { current, peak, total }: Tally) -> TallyShow {
    TallyShow { current, peak, total }
}

/// Returns the group's revocation list status, or `None` if the group has no CA.
fn show_revocation(group: &AuthGroup) -> Option<RevocationShow> {
    let until_unix_s = group.issuers.iter().map(|issuer| issuer.list_until_unix_s).min()?;
    let warnings = group.issuers.iter().filter_map(|issuer| list_warning(issuer, Some(now_unix_s())));
    let warnings =
        warnings.map(|(what, help)| format!("authentication group {} {what}; {help}", group.name)).collect();
    Some(RevocationShow { group: group.name.to_string(), until_unix_s, warnings })
}

/// The status warns if the gateway's certificate expires within this time.
const CERTIFICATE_LEFT_MIN: Duration = Duration::from_secs(14 * 24 * 3_600);

impl Gateway {
    /// Returns the gateway's problems that degrade this node's status: a failure to start, kernel routes that
    /// could not be installed, an expiring certificate, an unreadable RADIUS secret and unusable CAs.
    pub(crate) fn degraded(&self) -> Vec<String> {
        let problem = lock(&self.problem).as_ref().map(|it| format!("the VPN gateway is not running: {it}"));
        let settings = self.settings.load_full();
        let until = settings.as_ref().and_then(|settings| until_unix_s(&settings.policy.certificate));
        let left = until.map(|until| Duration::from_secs((until - now_unix_s()).max(0) as u64));
        let ends =
            left.filter(|left| *left < CERTIFICATE_LEFT_MIN).map(|left| match left.as_secs() / 86_400 {
                _ if left.is_zero() => {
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
        let radius = settings.as_ref().and_then(|settings| {
            let why = settings.radius_secret.as_ref().err().filter(|_| !settings.policy.radius.is_empty())?;
            Some(format!("RADIUS users cannot log in: {why}"))
        });
        let unusable = settings.iter().flat_map(|settings| settings.unusable.clone());
        let routes: Option<String> = lock(&self.route_problem).clone();
        problem.into_iter().chain(routes).chain(ends).chain(radius).chain(unusable).collect()
    }

    /// Returns the data for `gateway show`, or `None` if the policy has no gateway.
    pub(crate) fn report(&self, core: &NodeCore, redundancy: &Redundancy) -> Option<GatewayShow> {
        let policy = core.policy.current()?.policy.clone();
        let (place, settings) = (policy.gateway_place()?, policy.gateway());
        let addresses = policy.groups().iter().filter(|it| it.id == place.group).flat_map(|it| &it.addresses);
        let at =
            |port: u16| addresses.clone().map(|(_, ip)| SocketAddr::new(*ip, port).to_string()).collect();
        let count = |(reason, count): (&str, u64)| ReasonCount { reason: reason.to_owned(), count };
        let problem = lock(&self.problem).clone();
        let holds = redundancy.shown().borrow().group(place.group).is_some_and(|group| group.turn != 0);
        Some(GatewayShow {
            node: core.name(),
            serves: holds && problem.is_none(),
            problem,
            group: place.group.0,
            addresses: place.connect_ip.map(at).unwrap_or_default(),
            certificate_until_unix_s: settings.and_then(|it| until_unix_s(&it.certificate)),
            revocation: settings.iter().flat_map(|it| &it.auth_groups).filter_map(show_revocation).collect(),
            pools: self.pools(),
            authentications: self
                .counts
                .authentications()
                .map(|(means, result, count)| AuthenticationCount {
                    means: means.to_owned(),
                    result: result.to_owned(),
                    count,
                })
                .collect(),
            tokens_refused: self.counts.tokens_refused().map(count).collect(),
            dropped: self.tunnels.drops().map(count).collect(),
            wireguard: policy.wireguard().map(|it| self.show_wireguard(it, at(it.port))),
        })
    }

    /// Returns this node's data for `gateway sessions`.
    pub(crate) fn sessions(&self, node: String) -> GatewaySessions {
        let (now, settings) = (self.started.reading(), self.settings.load_full());
        let short_lived = show_tally(*lock(&self.short_lived));
        let peers = self.peers();
        let federations = lock(&self.federations);
        let tallies = federations.tallies();
        let show = |(id, it): (&FederationId, &Federation)| {
            let group = settings.as_ref().and_then(|settings| settings.policy.auth_group(&it.identity.group));
            self.show(*id, it, group, now)
        };
        GatewaySessions {
            node,
            short_lived,
            cached: show_tally(tallies.cached),
            dormant: show_tally(tallies.dormant),
            federations: federations.all().map(show).collect(),
            peers,
        }
    }

    fn show(&self, id: FederationId, it: &Federation, group: Option<&AuthGroup>, now: Now) -> FederationShow {
        let seconds = |ms: u64| ms as f64 / 1e3;
        let left = |end: Option<Now>| end.map(|end| seconds(end.since(now)));
        FederationShow {
            id: id.to_string(),
            state: it.stage.name().to_owned(),
            user: it.identity.user.clone(),
            group: it.identity.group.clone(),
            device: it.identity.device.clone(),
            federation: it.identity.federation.clone(),
            apps: it.apps.iter().map(|(name, app)| self.show_app(name, app)).collect(),
            idle_s: seconds(now.since(it.last_packet)),
            ends_in_s: left(group.and_then(|group| it.ends_at(group))),
            destroyed_in_s: left(group.and_then(|group| it.destroyed_at(group))),
        }
    }

    fn show_app(&self, name: &str, app: &App) -> TunnelAppShow {
        let tunnel: Option<Arc<Tunnel>> = app.tunnel.and_then(|(id, _)| self.tunnels.get(id));
        let [(rx_packets, rx_bytes), (tx_packets, tx_bytes)] =
            tunnel.as_ref().map_or([(0, 0); 2], |tunnel| [tunnel.traffic[0].get(), tunnel.traffic[1].get()]);
        TunnelAppShow {
            name: name.to_owned(),
            kind: if app.record.full { "full" } else { "app" }.to_owned(),
            addresses: app.record.addresses.iter().flatten().map(ToString::to_string).collect(),
            connected: tunnel.is_some(),
            rx_packets,
            rx_bytes,
            tx_packets,
            tx_bytes,
        }
    }

    /// Implements `gateway clear`, which logs out the selected clients and closes their tunnels.
    pub(crate) fn clear(&self, wanted: &GatewayClear) -> GatewayCleared {
        let matches = |id: &FederationId, it: &Federation| {
            wanted.peer.is_none()
                && wanted.id.as_ref().is_none_or(|wanted| *wanted == id.to_string())
                && wanted.user.as_ref().is_none_or(|user| *user == it.identity.user)
        };
        let (tunnels, federations) = lock(&self.federations).clear(matches, self.started.reading());
        let count = tunnels.len() as u64 + self.clear_peers(wanted);
        self.tunnels.close(tunnels, "an operator logged you out of the VPN; log in again");
        self.tell_others();
        GatewayCleared { federations: federations as u64, tunnels: count }
    }

    fn pools(&self) -> Vec<PoolShow> {
        let Some(settings) = self.settings.load_full() else { return Vec::new() };
        let federations = lock(&self.federations);
        let groups = settings.policy.auth_groups.iter();
        let pools = groups.flat_map(|group| group.pool.iter().map(|pool| (group.name.to_string(), pool)));
        pools
            .map(|(group, pool)| {
                let (taken, size) = federations.use_of(pool);
                PoolShow { group, pool: pool.to_string(), taken, size: size as f64 }
            })
            .collect()
    }

    /// Returns the counts of tunnels being established (`short_lived`), logins that carry traffic (`cached`)
    /// and idle logins (`dormant`).
    pub(crate) fn tallies(&self) -> [(&'static str, TallyShow); 3] {
        let tallies = lock(&self.federations).tallies();
        let short_lived = *lock(&self.short_lived);
        [("short_lived", short_lived), ("cached", tallies.cached), ("dormant", tallies.dormant)]
            .map(|(state, tally)| (state, show_tally(tally)))
    }

    /// Returns the (packets, bytes) totals received from clients and sent to clients, in that order.
    pub(crate) fn traffic(&self) -> [(u64, u64); 2] {
        self.tunnels.total()
    }
}
