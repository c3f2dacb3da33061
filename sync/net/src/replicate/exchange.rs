//! Starts and stops session replication and heartbeats on a node.

use super::ExchangeHealth;
use super::greeting::takes_streams;
use super::heartbeats::{self, Ending, HeartbeatThread};
use super::shared::ExchangeShared;
use super::wiring::{ExchangeConfig, STREAMS_MAX, Wiring};
use crate::member::shared::MemberShared;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// An error from starting session replication.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// Replication is already running.
    #[error("session replication is already running")]
    Runs,
    /// A firewall node has no workers or too many, or a witness has workers.
    #[error(
        "{0} is not a valid number of workers. Configure 1 to {STREAMS_MAX} in `[workers]` on a firewall \
         node (a witness has none)"
    )]
    Streams(u16),
    /// The node ID does not fit in the 16 bits that session IDs reserve for it. Node IDs are never reused.
    #[error(
        "node ID {0} exceeds 65535, the limit for session replication. A cluster never reuses node IDs, so \
         only a new cluster can assign a lower one"
    )]
    Number(u64),
    /// A heartbeat socket could not be opened.
    #[error("cannot open the heartbeat socket: {0}")]
    Socket(#[from] io::Error),
}

/// A handle to the running exchange of session records and heartbeats with the other members. Witnesses
/// exchange only heartbeats.
///
/// Dropping the handle stops the exchange without notifying peers, as if the process had been killed.
/// [`Exchange::stop`] shuts it down gracefully.
pub struct Exchange {
    plane: Arc<ExchangeShared>,
    ending: Arc<Ending>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Exchange {
    /// Binds the heartbeat sockets and starts the exchange. The heartbeat thread inherits the scheduling
    /// priority of the calling thread.
    pub(crate) fn start(
        shared: &Arc<MemberShared>,
        config: ExchangeConfig,
        wiring: Wiring,
    ) -> Result<Exchange, ExchangeError> {
        if !takes_streams(shared.role, config.streams) {
            return Err(ExchangeError::Streams(config.streams));
        }
        if u16::try_from(shared.id.0).is_err() {
            return Err(ExchangeError::Number(shared.id.0));
        }
        if shared.records().is_some() {
            return Err(ExchangeError::Runs);
        }
        let listen = &shared.options.listen;
        let sockets = heartbeats::bind(if listen.is_empty() { &shared.addresses } else { listen })?;
        let bound = sockets.iter().map(UdpSocket::local_addr).collect::<io::Result<Vec<_>>>()?;
        let told = told(&shared.addresses, listen, &bound);
        let name = config.thread.clone();
        let plane = Arc::new(ExchangeShared::new(shared.clone(), config, wiring.links, told, bound));
        let ending = Arc::new(Ending::default());
        let beating = HeartbeatThread::new(plane.clone(), wiring.heart, sockets, ending.clone());
        let thread = std::thread::Builder::new().name(name).spawn(move || beating.run())?;
        *shared.records() = Some(plane.clone());
        plane.spawn(plane.clone().follow());
        Ok(Exchange { plane, ending, thread: Mutex::new(Some(thread)) })
    }

    /// Returns a snapshot of the statistics for all peers.
    pub fn health(&self) -> ExchangeHealth {
        self.plane.health()
    }

    /// Returns the heartbeat addresses that this node advertises to its peers.
    pub fn heartbeats(&self) -> &[SocketAddr] {
        &self.plane.advertised_heartbeats
    }

    /// Sends final heartbeats so that peers take over immediately, and closes all links. The heartbeat thread
    /// has exited when this returns.
    pub async fn stop(self) {
        self.ending.in_order.store(true, Ordering::Release);
        self.end();
        let thread = self.thread.lock().unwrap_or_else(|e| e.into_inner()).take();
        if let Some(thread) = thread {
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
    }

    fn end(&self) {
        self.ending.end.store(true, Ordering::Release);
        self.plane.stop.send_replace(true);
        *self.plane.shared.records() = None;
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns the heartbeat addresses to advertise to peers.
///
/// If `listen` is empty, these are the bound addresses. Otherwise, they are the member's `advertised`
/// addresses with the port increased by one. If any heartbeat socket had to fall back to an ephemeral port,
/// they all get the port of the first socket instead.
fn told(advertised: &[SocketAddr], listen: &[SocketAddr], bound: &[SocketAddr]) -> Vec<SocketAddr> {
    if listen.is_empty() {
        return bound.to_vec();
    }
    let is_beside =
        |(listen, bound): (&SocketAddr, &SocketAddr)| bound.port() == listen.port().wrapping_add(1);
    let beside = listen.iter().zip(bound).all(is_beside);
    let free = bound.first().map_or(0, SocketAddr::port);
    let port = |address: &SocketAddr| match beside {
        true => address.port().wrapping_add(1),
        false => free,
    };
    advertised.iter().map(|address| SocketAddr::new(address.ip(), port(address))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_told_where_they_reach_the_sockets() {
        let at = |list: &[&str]| list.iter().map(|a| a.parse().unwrap()).collect::<Vec<SocketAddr>>();
        let bound = at(&["10.0.0.1:5001"]);
        assert_eq!(told(&at(&["10.0.0.1:5000"]), &[], &bound), bound);
        // Behind NAT, each heartbeat address uses the advertised port plus one.
        let (advertised, listen) = (at(&["192.0.2.1:7000", "192.0.2.2:7000"]), at(&["0.0.0.0:5000"]));
        let beside = told(&advertised, &listen, &at(&["0.0.0.0:5001"]));
        assert_eq!(beside, at(&["192.0.2.1:7001", "192.0.2.2:7001"]));
        let elsewhere = told(&advertised, &listen, &at(&["0.0.0.0:9"]));
        assert_eq!(elsewhere, at(&["192.0.2.1:9", "192.0.2.2:9"]));
    }
}
