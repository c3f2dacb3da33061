//! Background traffic for the chaos test: TCP and UDP with and without NAT, and ARP and neighbour discovery
//! probes for the virtual addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use super::patience::{Patience, wrong};
use crate::LabError;
use crate::lab::{Gateway, Lab};
use crate::sys::Stalls;
use crate::sys::{Netns, Stop};
use crate::traffic::{AddressWatch, Destination, MacBytes, NumberedFlow, Pulse, ShortConnections, Streams};

/// Number of long-lived connections per path.
const STREAMS: usize = 10;
const STREAM_PACE: Duration = Duration::from_millis(250);
const SHORT_EVERY: Duration = Duration::from_millis(100);
const PULSE_EVERY: Duration = Duration::from_millis(20);
const DENIED_EVERY: Duration = Duration::from_millis(50);
/// Interval between probes for a virtual address.
const ASKED_EVERY: Duration = Duration::from_millis(20);
/// A node that has not answered for this long has released the address. The period spans many probes.
const LET_GO: Duration = Duration::from_millis(500);
/// Maximum time for which two nodes may answer for the same address.
const BOTH_MAX: Duration = Duration::from_secs(2);
/// Timeout for one progress check. The check is retried until the overall timeout expires.
const EACH_TRY: Duration = Duration::from_secs(2);

/// All background traffic. Dropping it stops the traffic.
#[derive(Debug)]
pub(super) struct LuckTraffic {
    flows: Vec<LuckFlow>,
    /// A flow to a port that the policy denies.
    denied: NumberedFlow,
    watches: [(AddressWatch, [IpAddr; 2]); 2],
    stalls: Stalls,
}

/// The long-lived connections, short connections and UDP flow on one path through the pair.
#[derive(Debug)]
struct LuckFlow {
    name: &'static str,
    streams: Streams,
    short: ShortConnections,
    pulse: Pulse,
}

impl LuckFlow {
    fn start(name: &'static str, from: &Netns, to: &Netns, way: Destination) -> Result<LuckFlow, LabError> {
        Ok(LuckFlow {
            name,
            streams: Streams::open(from, to, way, STREAMS, STREAM_PACE)?,
            short: ShortConnections::start(from, way.named, SHORT_EVERY)?,
            pulse: Pulse::start(from, to, way, PULSE_EVERY)?,
        })
    }

    /// Returns why the traffic is currently stalled, or `None` if it makes progress. Returns an error if a
    /// long-lived connection has broken.
    fn stands(&self) -> Result<Option<String>, LabError> {
        let broken = self.streams.broken();
        if !broken.is_empty() {
            return Err(wrong(format!("{}: connections broke: {}", self.name, broken.join("; "))));
        }
        let all = self
            .streams
            .go_on(EACH_TRY)
            .and_then(|()| self.pulse.go_on(EACH_TRY))
            .and_then(|()| self.short.go_on(EACH_TRY));
        Ok(all.err().map(|error| format!("{}: {error}", self.name)))
    }
}

impl LuckTraffic {
    pub(super) fn start(lab: &Lab) -> Result<LuckTraffic, LabError> {
        let (client, server, plan) = (lab.client(), lab.server(), lab.plan());
        let address = |text: &str, port| {
            let ip: Result<IpAddr, _> = text.parse();
            ip.map(|ip| SocketAddr::new(ip, port)).map_err(|error| wrong(format!("{text}: {error}")))
        };
        let behind = address(&plan.server.ipv4, 7002)?;
        let forwarded = Destination { named: address(&plan.gateways.outside.ipv4, 8002)?, server: behind };
        let flows = vec![
            LuckFlow::start("IPv4", &client, &server, address(&plan.server.ipv4, 7000)?.into())?,
            LuckFlow::start("IPv6", &client, &server, address(&plan.server.ipv6, 7000)?.into())?,
            LuckFlow::start("source NAT", &server, &client, address(&plan.client.ipv4, 7001)?.into())?,
            LuckFlow::start("port forward", &client, &server, forwarded)?,
        ];
        let denied = NumberedFlow::start(&client, &server, address(&plan.server.ipv4, 9)?, DENIED_EVERY)?;
        let watch = |host: &Netns, subnet: u8, gateway: &Gateway| {
            let station = (
                Ipv4Addr::new(10, 81, subnet, 99),
                Ipv6Addr::new(0xfd81, subnet.into(), 0, 0, 0, 0, 0, 0x99),
            );
            let addresses = [address(&gateway.ipv4, 0)?.ip(), address(&gateway.ipv6, 0)?.ip()];
            let watch = AddressWatch::start(host, "eth0", station, &addresses, ASKED_EVERY)?;
            Ok::<_, LabError>((watch, addresses))
        };
        let watches = [watch(&client, 1, &plan.gateways.outside)?, watch(&server, 2, &plan.gateways.inside)?];
        Ok(LuckTraffic { flows, denied, watches, stalls: Stalls::watch() })
    }

    /// Describes the short connections that have failed, if any.
    pub(super) fn failures(&self) -> Option<String> {
        let failed = self.flows.iter().map(|flow| (flow.name, flow.short.failures()));
        let failed: Vec<_> = failed.filter(|(_, (count, _))| *count > 0).collect();
        let words =
            failed.iter().map(|(name, (count, last))| format!("{name}: {count}, the last one {last}"));
        (!failed.is_empty()).then(|| words.collect::<Vec<_>>().join("; "))
    }

    /// Resets the recorded gaps, failures, address claims and machine stalls.
    pub(super) fn forget(&self) {
        for flow in &self.flows {
            flow.pulse.forget();
            flow.short.forget();
        }
        self.watches.iter().for_each(|(watch, _)| watch.forget());
        self.stalls.forget();
    }

    /// Returns the longest gap in UDP arrivals at either end of any path, and the name of that path.
    pub(super) fn longest_gap(&self) -> (Duration, &'static str) {
        let gaps = self.flows.iter().map(|flow| (flow.pulse.longest_gaps().into_iter().max(), flow.name));
        let (gap, name) = gaps.max().unwrap_or_default();
        (gap.unwrap_or_default(), name)
    }

    /// Returns the longest scheduling stall of the test machine.
    pub(super) fn longest_stall(&self) -> Duration {
        self.stalls.longest()
    }

    /// Waits until existing and new connections make progress on every path. Fails if any denied datagram has
    /// arrived.
    pub(super) fn goes_on(&self, stop: &Stop) -> Result<(), LabError> {
        let patience = Patience::new(stop);
        for flow in &self.flows {
            patience.until("traffic", || flow.stands())?;
        }
        self.nothing_denied_passes()
    }

    fn nothing_denied_passes(&self) -> Result<(), LabError> {
        match self.denied.arrived() {
            0 => Ok(()),
            arrived => Err(wrong(format!("{arrived} datagrams came to a port that the policy denies"))),
        }
    }

    /// Waits until exactly one node answers for each virtual address. Fails if two nodes answered at the same
    /// time for too long.
    pub(super) fn one_answers(&self, stop: &Stop) -> Result<(), LabError> {
        let late = 3 * self.stalls.longest();
        for (watch, addresses) in &self.watches {
            for address in addresses {
                Patience::new(stop).until(&format!("{address}"), || {
                    let from = Instant::now();
                    stop.sleep(LET_GO)?;
                    let since = watch.turns(*address).into_iter().filter(|turn| turn.last >= from);
                    let stations: BTreeSet<MacBytes> = since.map(|turn| turn.mac).collect();
                    Ok((stations.len() != 1).then(|| format!("answered by {stations:02x?}")))
                })?;
                let both = watch.contested(*address, LET_GO);
                if both > BOTH_MAX + late {
                    return Err(wrong(format!("two nodes answered for {address} for {both:.1?}")));
                }
            }
        }
        Ok(())
    }
}
