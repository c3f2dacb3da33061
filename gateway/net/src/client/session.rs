//! A tunnel while it is up, as the client sees it.

use super::connect::Granted;
use super::kept_seed::KeptSeed;
use super::{Change, Denied};
use crate::h3::{Code, H3Error};
use crate::packets::InnerPackets;
use crate::packets::{self, PacketLink};
use crate::tunnel::GivenSeed;
use ipnet::IpNet;
use quinn::ConnectionError;
use std::time::Duration;
use tidegate_gateway::capsule::{Capsule, Route};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// How often the client looks whether the gateway answers.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A gateway that has not answered for so long is taken for dead.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What a session needs of the client.
pub(super) struct Client<'a> {
    pub(super) inner: &'a mut dyn InnerPackets,
    pub(super) seed: &'a mut KeptSeed,
    pub(super) changes: &'a mpsc::Sender<Change>,
    pub(super) link: &'a watch::Sender<Option<PacketLink>>,
    /// When the last tunnel was lost.
    pub(super) lost_at: Option<Instant>,
}

/// Carries packets until the tunnel is lost, and says why it is; or why it is not to be looked for again.
pub(super) async fn run(granted: Granted, client: Client<'_>) -> Result<String, Denied> {
    let link = granted.link.clone();
    let why = match carry(granted, &client.link.clone(), client).await {
        Ok(why) => why.to_owned(),
        Err(H3Error::Lost(ConnectionError::Reset)) => {
            "the gateway no longer recognises the connection (QUIC stateless reset)".to_owned()
        }
        Err(H3Error::Lost(ConnectionError::ApplicationClosed(close)))
            if close.error_code == Code::Replaced.into() =>
        {
            return Err(Denied::Replaced);
        }
        Err(H3Error::Lost(ConnectionError::ApplicationClosed(close))) => {
            format!("closed by the gateway: {}", String::from_utf8_lossy(&close.reason))
        }
        Err(e) => e.to_string(),
    };
    link.connection().close(Code::None.into(), b"");
    Ok(why)
}

async fn carry(
    mut granted: Granted,
    current: &watch::Sender<Option<PacketLink>>,
    mut client: Client<'_>,
) -> Result<&'static str, H3Error> {
    let link = &granted.link;
    let mut pulse = Pulse::new(link, granted.dpd / 3);
    let mut look = interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut addresses, mut routes) = (None, None);
    loop {
        let capsule = tokio::select! {
            received = link.receive(client.inner) => {
                received?;
                tokio::task::consume_budget().await;
                continue;
            }
            capsule = granted.capsules.next() => capsule?,
            _ = look.tick() => {
                if pulse.is_dead(link) {
                    return Ok("the gateway is not responding");
                }
                continue;
            }
        };
        match capsule {
            None => return Ok("the gateway closed the tunnel"),
            Some(Capsule::AddressAssign(assigned)) => {
                addresses = Some(assigned.iter().map(|address| address.prefix).collect::<Vec<_>>());
            }
            // Routes for one protocol are none that a host could follow.
            Some(Capsule::RouteAdvertisement(ranges)) => {
                let all = ranges.iter().filter(|range| range.protocol == 0).flat_map(Route::prefixes);
                routes = Some(all.collect::<Vec<IpNet>>());
            }
            Some(Capsule::Seed { federation, seed }) => {
                client.seed.replace(GivenSeed { federation, seed });
                continue;
            }
            Some(Capsule::Datagram(payload)) => {
                packets::take(&payload, client.inner);
                client.inner.flush();
                continue;
            }
            Some(Capsule::AddressRequest(_)) => continue,
        }
        if let (Some(addresses), Some(routes)) = (&addresses, &routes) {
            current.send_replace(Some(link.clone()));
            let up = Change::Up {
                gateway: link.connection().remote_address(),
                addresses: addresses.clone(),
                routes: routes.clone(),
                by_token: granted.by_token,
                away: client.lost_at.take().map(|at| at.elapsed()),
                dns: granted.dns.clone(),
                search: granted.search.clone(),
            };
            // Nobody listens any more: the client is about to be dropped.
            let _ = client.changes.send(up).await;
        }
    }
}

/// Finds out whether the gateway answers, and has it hear of us (B5).
struct Pulse {
    keep_alive: Duration,
    sent: (u64, Instant),
    received: u64,
    /// Since when something was sent and nothing has come.
    unanswered: Option<Instant>,
}

impl Pulse {
    fn new(link: &PacketLink, keep_alive: Duration) -> Pulse {
        let stats = link.connection().stats();
        Pulse {
            keep_alive,
            sent: (stats.udp_tx.datagrams, Instant::now()),
            received: stats.udp_rx.datagrams,
            unanswered: None,
        }
    }

    fn is_dead(&mut self, link: &PacketLink) -> bool {
        let (stats, now) = (link.connection().stats(), Instant::now());
        let has_sent = stats.udp_tx.datagrams != self.sent.0;
        if has_sent {
            self.sent = (stats.udp_tx.datagrams, now);
        }
        if stats.udp_rx.datagrams != self.received {
            self.received = stats.udp_rx.datagrams;
            self.unanswered = None;
        } else if let Some(since) = self.unanswered {
            // What was sent may have wanted no answer. This does; and who has taken over the address answers it with a
            // reset.
            link.send_keep_alive();
            return now - since >= SILENCE_MAX;
        } else if has_sent {
            self.unanswered = Some(now);
        }
        if now - self.sent.1 + LOOK_EVERY >= self.keep_alive {
            link.send_keep_alive();
        }
        false
    }
}
