//! Client-side handling of an established tunnel.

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

/// Interval between checks that the gateway is responding.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The gateway is considered dead after it has not responded for this long.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The client state that a running tunnel uses.
pub(super) struct Client<'a> {
    pub(super) inner: &'a mut dyn InnerPackets,
    pub(super) seed: &'a mut KeptSeed,
    pub(super) changes: &'a mpsc::Sender<Change>,
    pub(super) link: &'a watch::Sender<Option<PacketLink>>,
    /// Time at which the previous tunnel was lost.
    pub(super) lost_at: Option<Instant>,
}

/// Runs the tunnel until it ends. Returns `Ok` with the reason if the client should reconnect, or `Err` if it
/// must not.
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
            // Ignore routes that are limited to one IP protocol, because a host cannot install them.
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
            // The send fails only if the client is being dropped.
            let _ = client.changes.send(up).await;
        }
    }
}

/// Detects a dead gateway, and sends keepalives for the gateway's own dead peer detection (B5).
struct Pulse {
    keep_alive: Duration,
    sent: (u64, Instant),
    received: u64,
    /// Time at which `is_dead` first found that datagrams had been sent to the gateway but none received.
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
            // The earlier datagrams may not have been ack-eliciting, but a keepalive is. A node that has
            // taken over the gateway's address answers it with a stateless reset.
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
