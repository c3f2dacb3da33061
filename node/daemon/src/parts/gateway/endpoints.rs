//! Resolves the endpoints of WireGuard peers with which the gateway initiates handshakes, and selects the
//! local address for each.

use super::Gateway;
use super::routes::is_global;
use crate::parts::core::NodeCore;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_dataplane::route::{Resolution, RouteKey};
use tidegate_gateway::wireguard::Ends;
use tidegate_rules::{Endpoint, Policy, PublicKey};
use tokio::task::JoinSet;

/// Interval for polling the WireGuard device for peers whose endpoint needs resolving.
const LOOK: Duration = Duration::from_millis(500);
/// Interval between DNS lookups of a name while its peer does not answer.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Maximum number of concurrent lookups, each of which uses a thread. Further names wait.
const QUESTIONS_MAX: usize = 16;
/// Maximum number of addresses of one name that are tried in turn.
const PLACES_MAX: usize = 4;

/// Resolution state of a host name.
#[derive(Default)]
struct Name {
    asked: Option<Instant>,
    is_open: bool,
    addresses: Vec<SocketAddr>,
    has_failed: bool,
}

/// Supplies the WireGuard device with the addresses of the peers that it wants to contact. Never returns.
pub(super) async fn follow(core: &NodeCore, gateway: &Gateway) {
    let wireguard = gateway.tunnels.wireguard();
    let mut names: BTreeMap<(Arc<str>, u16), Name> = BTreeMap::new();
    let mut questions = JoinSet::new();
    loop {
        let sought = wireguard.look(|device, _| device.sought()).unwrap_or_default();
        let policy = core.policy.current().map(|it| it.policy.clone());
        let mut before = std::mem::take(&mut names);
        let mut found: Vec<(PublicKey, Vec<Ends>)> = Vec::new();
        for (key, endpoint) in sought {
            let addresses = match endpoint {
                Endpoint::Address(address) => vec![address],
                Endpoint::Name(host, port) => {
                    let id = (host, port);
                    let name =
                        names.entry(id.clone()).or_insert_with(|| before.remove(&id).unwrap_or_default());
                    if name.is_due() && questions.len() < QUESTIONS_MAX {
                        (name.asked, name.is_open) = (Some(Instant::now()), true);
                        questions.spawn(look_up(id));
                    }
                    name.addresses.clone()
                }
            };
            let places = addresses.into_iter().filter_map(|remote| ends(core, policy.as_ref()?, remote));
            found.push((key, places.take(PLACES_MAX).collect()));
        }
        found.retain(|(_, places)| !places.is_empty());
        wireguard.change(|device, now| {
            found.into_iter().for_each(|(key, places)| device.found(&key, places, now))
        });
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            Some(first) = questions.join_next() => {
                tokio::time::sleep(LOOK / 50).await;
                for (id, answer) in std::iter::once(first).chain(std::iter::from_fn(|| questions.try_join_next())).flatten() {
                    names.entry(id.clone()).or_default().take(&id.0, answer);
                }
            }
        }
    }
}

/// Resolves a name through the system resolver, so `/etc/hosts` applies.
async fn look_up(id: (Arc<str>, u16)) -> ((Arc<str>, u16), std::io::Result<Vec<SocketAddr>>) {
    let found = tokio::net::lookup_host((&*id.0, id.1)).await.map(Iterator::collect);
    (id, found)
}

impl Name {
    fn is_due(&self) -> bool {
        !self.is_open && self.asked.is_none_or(|asked| asked.elapsed() >= ASK_EVERY)
    }

    /// Stores the result of a lookup. On failure, keeps the previous addresses.
    fn take(&mut self, host: &str, answer: std::io::Result<Vec<SocketAddr>>) {
        let had_failed = std::mem::replace(&mut self.has_failed, answer.is_err());
        self.is_open = false;
        match answer {
            Ok(addresses) => self.addresses = addresses,
            Err(error) if !had_failed => {
                tracing::warn!(
                    host,
                    %error,
                    "cannot resolve the `endpoint` of a WireGuard peer; retrying, and keeping the last \
                     resolved address if there is one"
                )
            }
            Err(_) => {}
        }
    }
}

/// Pairs `remote` with a local address, which is a global virtual address of the gateway's redundancy group
/// in the same address family. Prefers one on the interface that routes to `remote`, and then one that is not
/// on the `inside` interface. Returns `None` if the group has no such address.
fn ends(core: &NodeCore, policy: &Policy, remote: SocketAddr) -> Option<Ends> {
    let settings = policy.wireguard()?;
    let group = policy.groups().iter().find(|group| group.id == settings.group)?;
    let routes = core.mirror.updates().borrow().snapshot.clone();
    let own = group.addresses.iter().filter(|(_, ip)| ip.is_ipv6() == remote.is_ipv6() && is_global(ip));
    let (_, ip) = own.min_by_key(|(behind, ip)| {
        let way = routes.resolve(&RouteKey { src: (*ip).into(), dst: remote.ip().into(), input: None }, 0);
        let leads = matches!(way, Resolution::Way { port, .. } if routes.port(port).is_some_and(|it| it.name == *behind));
        (!leads, *behind == settings.inside)
    })?;
    Some(Ends { local: SocketAddr::new(*ip, settings.port), remote })
}
