//! Background traffic for the chaos test: TCP and UDP with and without NAT, and ARP and neighbour discovery
//! probes for the virtual addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::{GatewayMode, GatewayMonitors, Lab};
use crate::sys::StallMonitor;
use crate::sys::deadline::{Deadline, check_failed};
use crate::sys::{Netns, StopFlag};
use crate::traffic::{Destination, DuplexUdpFlow, EchoStreams, MacBytes, NumberedFlow, ShortConnections};

/// Number of long-lived connections per path.
const STREAMS_PER_PATH: usize = 10;
const STREAM_SEND_INTERVAL: Duration = Duration::from_millis(250);
const SHORT_CONNECTION_INTERVAL: Duration = Duration::from_millis(100);
const UDP_SEND_INTERVAL: Duration = Duration::from_millis(20);
const DENIED_SEND_INTERVAL: Duration = Duration::from_millis(50);
/// A node that has not answered for this long has released the address. The period spans many probes.
const ADDRESS_RELEASE_TIME: Duration = Duration::from_millis(500);
/// Maximum time for which two nodes may answer for the same address.
const MAX_SPLIT_BRAIN_DURATION: Duration = Duration::from_secs(2);
/// The same with a virtual MAC address, where only the replies to probes reveal the other node.
const MAX_VIRTUAL_MAC_SPLIT_BRAIN_DURATION: Duration = Duration::from_secs(3);
/// Timeout for one progress check. The check is retried until the overall timeout expires.
const PROGRESS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// All background traffic. Dropping it stops the traffic.
#[derive(Debug)]
pub(super) struct ChaosTraffic {
    paths: Vec<PathTraffic>,
    /// A flow to a port that the policy denies.
    denied_flow: NumberedFlow,
    address_monitors: GatewayMonitors,
    max_split_brain_duration: Duration,
    stall_monitor: StallMonitor,
}

/// The long-lived connections, short connections and UDP flow on one path through the pair.
#[derive(Debug)]
struct PathTraffic {
    name: &'static str,
    streams: EchoStreams,
    short_connections: ShortConnections,
    udp_flow: DuplexUdpFlow,
}

impl PathTraffic {
    fn start(
        name: &'static str,
        from: &Netns,
        to: &Netns,
        destination: Destination,
    ) -> Result<PathTraffic, LabError> {
        Ok(PathTraffic {
            name,
            streams: EchoStreams::open(from, to, destination, STREAMS_PER_PATH, STREAM_SEND_INTERVAL)?,
            short_connections: ShortConnections::start(
                from,
                destination.connect_address,
                SHORT_CONNECTION_INTERVAL,
            )?,
            udp_flow: DuplexUdpFlow::start(from, to, destination, UDP_SEND_INTERVAL)?,
        })
    }

    /// Returns why the traffic is currently stalled, or `None` if it makes progress. Returns an error if a
    /// long-lived connection has broken.
    fn stall_reason(&self) -> Result<Option<String>, LabError> {
        let broken = self.streams.describe_broken();
        if !broken.is_empty() {
            return Err(check_failed(format!("{}: connections broke: {}", self.name, broken.join("; "))));
        }
        let progress = self
            .streams
            .wait_for_progress(PROGRESS_CHECK_TIMEOUT)
            .and_then(|()| self.udp_flow.wait_for_progress(PROGRESS_CHECK_TIMEOUT))
            .and_then(|()| self.short_connections.wait_for_progress(PROGRESS_CHECK_TIMEOUT));
        Ok(progress.err().map(|error| format!("{}: {error}", self.name)))
    }
}

impl ChaosTraffic {
    pub(super) fn start(lab: &Lab, mode: GatewayMode) -> Result<ChaosTraffic, LabError> {
        let (client, server, plan) = (lab.client(), lab.server(), lab.plan());
        let address = |text: &str, port| {
            let ip: Result<IpAddr, _> = text.parse();
            ip.map(|ip| SocketAddr::new(ip, port)).map_err(|error| check_failed(format!("{text}: {error}")))
        };
        let server_address = address(&plan.server.ipv4, 7002)?;
        let forwarded = Destination {
            connect_address: address(&plan.gateways.outside.ipv4, 8002)?,
            listen_address: server_address,
        };
        let paths = vec![
            PathTraffic::start("IPv4", &client, &server, address(&plan.server.ipv4, 7000)?.into())?,
            PathTraffic::start("IPv6", &client, &server, address(&plan.server.ipv6, 7000)?.into())?,
            PathTraffic::start("source NAT", &server, &client, address(&plan.client.ipv4, 7001)?.into())?,
            PathTraffic::start("port forward", &client, &server, forwarded)?,
        ];
        let denied_flow =
            NumberedFlow::start(&client, &server, address(&plan.server.ipv4, 9)?, DENIED_SEND_INTERVAL)?;
        let address_monitors = lab.monitor_gateways(mode)?;
        let max_split_brain_duration: Duration = match mode {
            GatewayMode::VirtualMac => MAX_VIRTUAL_MAC_SPLIT_BRAIN_DURATION,
            GatewayMode::ActiveNodeMac | GatewayMode::Balance => MAX_SPLIT_BRAIN_DURATION,
        };
        Ok(ChaosTraffic {
            paths,
            denied_flow,
            address_monitors,
            max_split_brain_duration,
            stall_monitor: StallMonitor::start(),
        })
    }

    pub(super) fn add_path(
        &mut self,
        name: &'static str,
        from: &Netns,
        to: &Netns,
        address: SocketAddr,
    ) -> Result<(), LabError> {
        self.paths.push(PathTraffic::start(name, from, to, address.into())?);
        Ok(())
    }

    /// Describes the short connections that have failed, if any.
    pub(super) fn describe_failures(&self) -> Option<String> {
        let failed = self.paths.iter().map(|path| (path.name, path.short_connections.failures()));
        let failed: Vec<_> = failed.filter(|(_, (count, _))| *count > 0).collect();
        let descriptions =
            failed.iter().map(|(name, (count, last))| format!("{name}: {count}, the last one {last}"));
        (!failed.is_empty()).then(|| descriptions.collect::<Vec<_>>().join("; "))
    }

    /// Resets the recorded gaps, failures, address claims and machine stalls.
    pub(super) fn reset_stats(&self) {
        for path in &self.paths {
            path.udp_flow.reset_stats();
            path.short_connections.reset_failures();
        }
        self.address_monitors.iter().for_each(|(monitor, _)| monitor.clear());
        self.stall_monitor.reset();
    }

    /// Returns the longest gap in UDP arrivals at either end of any path, and the name of that path.
    pub(super) fn longest_gap(&self) -> (Duration, &'static str) {
        let gaps = self.paths.iter().map(|path| (path.udp_flow.longest_gaps().into_iter().max(), path.name));
        let (gap, name) = gaps.max().unwrap_or_default();
        (gap.unwrap_or_default(), name)
    }

    /// Returns the longest scheduling stall of the test machine.
    pub(super) fn longest_stall(&self) -> Duration {
        self.stall_monitor.longest()
    }

    /// Waits until existing and new connections make progress on every path. Fails if any denied datagram has
    /// arrived.
    pub(super) fn wait_for_progress(&self, stop: &StopFlag) -> Result<(), LabError> {
        let deadline = Deadline::new(stop);
        for path in &self.paths {
            deadline.poll_until_ok("traffic", || path.stall_reason())?;
        }
        self.check_denied_flow_blocked()
    }

    fn check_denied_flow_blocked(&self) -> Result<(), LabError> {
        match self.denied_flow.received_count() {
            0 => Ok(()),
            arrived => {
                Err(check_failed(format!("{arrived} datagrams came to a port that the policy denies")))
            }
        }
    }

    /// Waits until exactly one node answers for each virtual address. Fails if two nodes answered at the same
    /// time for too long.
    pub(super) fn wait_for_single_responder(&self, stop: &StopFlag) -> Result<(), LabError> {
        let stall_allowance = 3 * self.stall_monitor.longest();
        for (monitor, addresses) in &self.address_monitors {
            for address in addresses {
                Deadline::new(stop).poll_until_ok(&format!("{address}"), || {
                    let start = Instant::now();
                    stop.sleep(ADDRESS_RELEASE_TIME)?;
                    let recent_claims =
                        monitor.claim_periods(*address).into_iter().filter(|claim| claim.last_claim >= start);
                    let stations: BTreeSet<MacBytes> = recent_claims.map(|claim| claim.mac).collect();
                    Ok((stations.len() != 1).then(|| format!("answered by {stations:02x?}")))
                })?;
                let conflict_duration = monitor.longest_conflict(*address, ADDRESS_RELEASE_TIME);
                if conflict_duration > self.max_split_brain_duration + stall_allowance {
                    return Err(check_failed(format!(
                        "two nodes answered for {address} for {conflict_duration:.1?}"
                    )));
                }
            }
        }
        Ok(())
    }
}
