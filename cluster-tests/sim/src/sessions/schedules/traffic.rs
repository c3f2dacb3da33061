//! Opens connections, and carries their packets between the hosts and the nodes.

use super::STEP_MS;
use super::ScheduleRun;
use super::hosts::{Connection, Kind, Sent};
use super::timetable::{PROBE_SERVER, Service};
use crate::sessions::frame::{self, ParsedFrame, RST};
use crate::sessions::oracle::SessionViolation;

const OPEN_INTERVAL_MS: i64 = 500;
/// A busy host sends at this interval, and a host repeats a segment.
const SEND_INTERVAL_MS: i64 = 400;
const IPV4: [u8; 2] = [8, 0];

impl ScheduleRun<'_> {
    pub(super) fn send_traffic(&mut self, opens_connections: bool) {
        if opens_connections && self.now % OPEN_INTERVAL_MS == 0 {
            let service: Service = Service::ALL[self.random_index(Service::ALL.len())];
            let kind: Kind = if self.world.rng.chance_per_mille(150) { Kind::Udp } else { Kind::Tcp };
            self.open_connection(service, kind);
        }
        let turns: usize = (SEND_INTERVAL_MS / STEP_MS) as usize;
        for turn in ((self.now / STEP_MS) as usize % turns..2 * self.connections.len()).step_by(turns) {
            if let Some(sent) = self.connections[turn / 2].next_segment(turn % 2) {
                self.send(turn / 2, sent);
            }
        }
    }

    fn open_connection(&mut self, service: Service, kind: Kind) {
        let number: usize = self.connections.len();
        let (connection, first) = Connection::open(number, service, kind, self.now, &mut self.world.rng);
        self.connections.push(connection);
        self.connection_checks.add_connection();
        self.world.log(Some(number), || format!("connection {number} begins: {service:?}, {kind:?}"));
        self.send(number, first);
    }

    fn send(&mut self, number: usize, sent: Sent) {
        if let Some(node) = self.routes.select_node(number, sent.0) {
            self.send_via(node, number, sent);
        }
    }

    pub(super) fn send_via(&mut self, node: usize, number: usize, sent: Sent) {
        if self.site.has_cable[node][sent.0] {
            self.world
                .log(Some(number), || format!("end {} sends {:?} to node {}", sent.0, sent.1, node + 1));
            self.world.deliver_to_node(node, self.connections[number].frame(number, sent));
        }
    }

    /// Returns the number of the connection to a server's address and port.
    pub(super) fn connection_to(&self, server: ([u8; 4], u16)) -> Option<usize> {
        let host: usize =
            usize::from(server.0[2].checked_sub(1)?) * 200 + usize::from(server.0[3].checked_sub(1)?);
        (host..self.connections.len()).find(|it| self.connections[*it].server() == server)
    }

    pub(super) fn deliver_frames(&mut self) -> Result<(), SessionViolation> {
        for (node, bytes) in self.world.unchecked_frames.replace(Vec::new()).unwrap_or_default() {
            let parsed: Option<ParsedFrame> = frame::parse(&bytes).filter(|_| bytes[12..14] == IPV4);
            let Some(ParsedFrame { tuple, from_client, segment, .. }) = parsed else { continue };
            if tuple.server.0 == PROBE_SERVER {
                self.edge_checks.record_admission(node, tuple.server.1);
            }
            let Some(number) = self.connection_to(tuple.server) else { continue };
            let (end, is_generated) = (usize::from(from_client), frame::is_generated(&bytes));
            let verb: &str = if is_generated { "sends" } else { "forwards" };
            self.world.log(Some(number), || format!("node {} {verb} {segment:?} to end {end}", node + 1));
            if !is_generated {
                self.record_forwarding(node, number, end);
            } else if segment.has_flag(RST) {
                self.check_reset(node, number)?;
            }
            if self.site.has_cable[node][end] {
                for sent in self.connections[number].receive(end, tuple, segment, self.now) {
                    self.send(number, sent);
                }
            }
            if self.connections[number].take_announcement() {
                self.open_connection(Service::Ftp, Kind::FtpData(number));
            }
        }
        Ok(())
    }
}
