//! Injects faults into a [`BgpSite`], and judges them by what its hosts experience.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;
use strum::VariantArray;

use super::{BgpSite, REMOTE_ADDRESSES};
use crate::LabError;
use crate::lab::LabMember;
use crate::sys::deadline::check_failed;
use crate::traffic::{EchoStreams, NewFlows, NumberedFlow, Outage, TcpEcho, UdpEcho};

const QUERY_PORT: u16 = 53;
const DENIED_PORT: u16 = 9;
const STREAM_PORT: u16 = 7_000;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Within this time, `follow-ready` repeats its command, and a node withdraws because of a difference.
const REACTION_TIME: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub enum Fault {
    Drain,
    /// All routing daemons reload, and a host with an unroutable address sends a datagram.
    Reload,
    SyncNetworkLoss,
    Restart,
    Kill,
    PowerLoss,
}

impl Fault {
    pub const ALL: [Fault; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the time for which new flows may fail.
    fn allowed_outage(self) -> Duration {
        Duration::from_secs(match self {
            Fault::Drain | Fault::Reload | Fault::Restart => 0,
            Fault::SyncNetworkLoss => 2,
            Fault::PowerLoss => 3,
            Fault::Kill => 5,
        })
    }
}

/// Long connections with and without NAT, and the servers for new flows.
pub struct SiteTraffic {
    servers: Vec<(EchoStreams, TcpEcho, UdpEcho)>,
    denied_flow: NumberedFlow,
}

impl SiteTraffic {
    pub fn start(site: &BgpSite<'_>) -> Result<SiteTraffic, LabError> {
        let (client, server) = (&site.inside_host, &site.remote_host);
        let servers = REMOTE_ADDRESSES.into_iter().map(|address| {
            let [streams, queries] = [STREAM_PORT, QUERY_PORT].map(|port| SocketAddr::from((address, port)));
            let streams = EchoStreams::open(client, server, streams, 15, Duration::from_millis(50))?;
            Ok((streams, TcpEcho::start(server, queries)?, UdpEcho::start(server, queries)?))
        });
        let denied = SocketAddr::from((REMOTE_ADDRESSES[0], DENIED_PORT));
        let denied_flow = NumberedFlow::start(client, server, denied, Duration::from_millis(50))?;
        Ok(SiteTraffic { denied_flow, servers: servers.collect::<Result<_, LabError>>()? })
    }
}

impl BgpSite<'_> {
    /// Causes a fault on `node` and repairs it, optionally while another node is drained. Fails if a long connection
    /// breaks, if a denied flow passes, or if new flows fail for too long.
    pub fn survive(
        &mut self,
        traffic: &SiteTraffic,
        fault: Fault,
        node: u32,
        drained: Option<u32>,
    ) -> Result<Outage, LabError> {
        let servers = REMOTE_ADDRESSES.map(|address| SocketAddr::from((address, QUERY_PORT)));
        let new_flows = NewFlows::start(&self.inside_host, servers.into())?;
        drained.map_or(Ok(()), |it| self.set_drained(it, true))?;
        self.inject(fault, node)?;
        drained.map_or(Ok(()), |it| self.set_drained(it, false))?;
        self.wait_recovered()?;
        // New flows must also pass through the node that has just returned.
        self.stop.sleep(Duration::from_secs(1))?;
        traffic.servers.iter().try_for_each(|(streams, ..)| streams.wait_for_progress(PROGRESS_TIMEOUT))?;
        if traffic.denied_flow.received_count() > 0 {
            return Err(check_failed("datagrams came to a port that the policy denies".into()));
        }
        let outage: Outage = new_flows.finish();
        match outage.failed == 0 || outage.duration < fault.allowed_outage() {
            true => Ok(outage),
            false => Err(check_failed(format!("new flows failed for too long: {outage:?}"))),
        }
    }

    fn inject(&mut self, fault: Fault, node: u32) -> Result<(), LabError> {
        let member: LabMember<'_> = self.lab.member(node);
        match fault {
            Fault::Drain => self.set_drained(node, true).and_then(|()| self.set_drained(node, false)),
            Fault::Reload => self.reload(),
            Fault::SyncNetworkLoss => self.lose_sync_network(member),
            Fault::Restart => match member.terminate()? {
                Some(0) => member.start(self.stop),
                code => Err(check_failed(format!("the daemon exited with {code:?}"))),
            },
            Fault::Kill => {
                member.kill()?;
                self.wait_announced(node, false)?;
                member.start(self.stop)
            }
            Fault::PowerLoss => self.lose_power(member),
        }
    }

    fn set_drained(&self, node: u32, is_drained: bool) -> Result<(), LabError> {
        self.lab.member(node).run_checked(&["node", if is_drained { "drain" } else { "undrain" }])?;
        self.wait_announced(node, !is_drained)
    }

    fn reload(&self) -> Result<(), LabError> {
        let ready_nodes = || self.lab.members().filter(|it| it.plan().dir.join("ready").exists()).count();
        let before: usize = ready_nodes();
        self.inside_host.ip("address replace 192.168.77.5/32 dev lo")?;
        self.inside_host
            .run(|| UdpSocket::bind("192.168.77.5:0")?.send_to(b"stray", (REMOTE_ADDRESSES[0], QUERY_PORT)))?
            .map_err(|error| LabError::system("send a stray datagram", error))?;
        self.daemons_by_node.values().try_for_each(|daemon| daemon.reload())?;
        self.stop.sleep(REACTION_TIME)?;
        (ready_nodes() == before).then_some(()).ok_or_else(|| check_failed("a node has withdrawn".into()))
    }

    fn lose_sync_network(&self, member: LabMember<'_>) -> Result<(), LabError> {
        let is_reported = || Ok(member.status()?.to_string().contains("no heartbeats from"));
        self.lab.segment("sync")?.ip("link set br0 down")?;
        for member in self.lab.members() {
            self.wait_until("replication uses the second addresses", || {
                Ok(member.status()?["sync"]["peers"].as_array().is_some_and(|peers| {
                    peers
                        .iter()
                        .all(|it| it["connected"] == true && it["address"].to_string().contains("10.81.2."))
                }))
            })?;
        }
        self.wait_until("status shows the lost network", is_reported)?;
        self.lab.segment("sync")?.ip("link set br0 up").map(drop)
    }

    fn lose_power(&mut self, member: LabMember<'_>) -> Result<(), LabError> {
        let segments: [&str; 3] = ["outside", "inside", "sync"];
        segments.iter().try_for_each(|it| self.lab.unplug(member, it))?;
        self.daemons_by_node.remove(&member.number());
        member.kill()?;
        self.wait_announced(member.number(), false)?;
        std::fs::remove_file(member.plan().dir.join("ready"))
            .map_err(|error| LabError::system("remove the ready file", error))?;
        // `ip route flush` fails on routes that use FRR's next-hop objects.
        member.netns().ip("nexthop flush")?;
        for routes in ["table all type unreachable", "proto bird", "proto bgp"] {
            member.netns().ip(&format!("-4 route flush {routes}"))?;
        }
        segments.iter().try_for_each(|it| self.lab.plug(member, it))?;
        member.spawn()?;
        self.start_routing(member.number())
    }
}
