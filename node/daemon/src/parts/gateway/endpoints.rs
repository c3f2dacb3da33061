//! Where the peers are that the gateway calls first, and from which of its addresses.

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

/// How often it is looked who is sought.
const LOOK: Duration = Duration::from_millis(500);
/// Between two questions for a name, while its peer does not answer.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Questions at the same time, each on a thread; further names wait.
const QUESTIONS_MAX: usize = 16;
/// Addresses of one name that are called in turn.
const PLACES_MAX: usize = 4;

/// What is known of a name.
#[derive(Default)]
struct Name {
    asked: Option<Instant>,
    is_open: bool,
    addresses: Vec<SocketAddr>,
    has_failed: bool,
}

/// Tells the device where those are that it seeks. Never ends.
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

/// As other programs of the machine do: `/etc/hosts` counts.
async fn look_up(id: (Arc<str>, u16)) -> ((Arc<str>, u16), std::io::Result<Vec<SocketAddr>>) {
    let found = tokio::net::lookup_host((&*id.0, id.1)).await.map(Iterator::collect);
    (id, found)
}

impl Name {
    fn is_due(&self) -> bool {
        !self.is_open && self.asked.is_none_or(|asked| asked.elapsed() >= ASK_EVERY)
    }

    /// Without an answer the last one counts.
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

/// From the group's address behind the port that leads there; if it has none there, from one that is not `inside`.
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
