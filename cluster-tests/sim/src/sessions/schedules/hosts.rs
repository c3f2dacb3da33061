//! The two hosts of a connection. They accept a reset only with the exact sequence number, and never give up.

use super::site::{CLIENT, SERVER};
use super::timetable::Service;
use crate::sessions::frame::{
    self, ACK, CLIENT_SIDE, FlowTuple, RST, SERVER_SIDE, SYN, SimSegment, TCP, UDP,
};
use crate::sessions::numbered_connections::FIRST_CLIENT_PORT;
use crate::sessions::tcp_endpoint::{EndpointEvent, TcpEndpoint};
use tidegate_dataplane::engine::FrameBuffer;
use tidegate_test_support::SeededRng;

const DATA_PORT: u16 = 40_000;
/// The segments with which FTP announces a data connection, each with its sender.
const FTP_DIALOGUE: [(usize, &str); 3] = [
    (SERVER, "220 ready\r\n"),
    (CLIENT, "EPSV\r\n"),
    (SERVER, "229 Entering Extended Passive Mode (|||40000|)\r\n"),
];
/// A connection that is not open after this time is abandoned.
const CONNECT_TIMEOUT_MS: i64 = 500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Tcp,
    Udp,
    /// Has the server address of the connection with this number.
    FtpData(usize),
}

/// A segment, and the end that sends it.
pub(super) type Sent = (usize, SimSegment);

pub(super) struct Connection {
    pub(super) service: Service,
    pub(super) kind: Kind,
    /// The tuple at each end. They differ by source NAT.
    tuples: [FlowTuple; 2],
    endpoints: [TcpEndpoint; 2],
    /// By end: true if it sends data for as long as it can.
    is_busy: [bool; 2],
    began_at: i64,
    pub(super) opened_at: Option<i64>,
    /// The number of lines of `FTP_DIALOGUE` that have been sent.
    ftp_lines: usize,
    pub(super) is_reset: [bool; 2],
}

impl Connection {
    /// Returns the connection with its first packet.
    pub(super) fn open(
        number: usize,
        service: Service,
        kind: Kind,
        now: i64,
        rng: &mut SeededRng,
    ) -> (Self, Sent) {
        let (protocol, host, port) = match kind {
            Kind::Tcp => (TCP, number, service.port()),
            Kind::Udp => (UDP, number, service.udp_port()),
            Kind::FtpData(control) => (TCP, control, DATA_PORT),
        };
        let server = ([10, 2, 1 + (host / 200) as u8, 1 + (host % 200) as u8], port);
        let tuple =
            FlowTuple { protocol, client: ([10, 1, 0, 1], FIRST_CLIENT_PORT + number as u16), server };
        let is_control: bool = (service, kind) == (Service::Ftp, Kind::Tcp);
        // A datagram from the client would replace a lost session.
        let is_busy =
            [kind != Kind::Udp, true].map(|may_send| may_send && !is_control && rng.chance_per_mille(250));
        let mut endpoints = [(); 2].map(|()| TcpEndpoint::new(rng.next_u64() as u32));
        let first: SimSegment =
            if protocol == TCP { endpoints[CLIENT].send(SYN, 0) } else { SimSegment::datagram(1) };
        let connection = Connection {
            service,
            kind,
            tuples: [tuple; 2],
            endpoints,
            is_busy,
            began_at: now,
            opened_at: None,
            ftp_lines: if is_control { 0 } else { FTP_DIALOGUE.len() + 1 },
            is_reset: [false; 2],
        };
        (connection, (CLIENT, first))
    }

    /// Returns the server's address and port, which identify the connection.
    pub(super) fn server(&self) -> ([u8; 4], u16) {
        self.tuples[CLIENT].server
    }

    /// Returns true if a node may have missed a change of the sequence numbers.
    pub(super) fn carries_data(&self) -> bool {
        self.is_busy != [false; 2] || (self.service, self.kind) == (Service::Ftp, Kind::Tcp)
    }

    pub(super) fn frame(&self, number: usize, (end, segment): Sent) -> FrameBuffer {
        let port = [CLIENT_SIDE, SERVER_SIDE][end];
        let line = FTP_DIALOGUE.iter().find(|(_, line)| line.len() == usize::from(segment.len));
        let text: &str = line.map_or("", |(_, line)| line);
        FrameBuffer::new(
            port,
            frame::build_with_text(port, number, &self.tuples[end], end == CLIENT, &segment, text),
        )
    }

    /// Returns the next data or retransmission of an end.
    pub(super) fn next_segment(&mut self, end: usize) -> Option<Sent> {
        if self.opened_at.is_none() || self.is_reset[end] {
            return None;
        }
        let (endpoint, is_busy) = (&mut self.endpoints[end], self.is_busy[end]);
        let segment: SimSegment = match self.kind {
            Kind::Udp => is_busy.then(|| SimSegment::datagram(100))?,
            _ => endpoint.repeat().or_else(|| is_busy.then(|| endpoint.send(0, 100)))?,
        };
        Some((end, segment))
    }

    /// Returns a packet from the server that changes nothing.
    pub(super) fn test_packet(&self) -> Sent {
        (
            SERVER,
            if self.kind == Kind::Udp { SimSegment::datagram(1) } else { self.endpoints[SERVER].pure_ack() },
        )
    }

    /// Returns true once, when FTP has announced its data connection.
    pub(super) fn take_announcement(&mut self) -> bool {
        let is_due: bool =
            self.ftp_lines == FTP_DIALOGUE.len() && !self.endpoints[SERVER].has_unacked_segment();
        self.ftp_lines += usize::from(is_due);
        is_due
    }

    /// Delivers a packet to an end, and returns the packets that follow from it.
    pub(super) fn receive(
        &mut self,
        end: usize,
        tuple: FlowTuple,
        segment: SimSegment,
        now: i64,
    ) -> Vec<Sent> {
        let is_opening: bool = self.opened_at.is_none();
        if is_opening && now - self.began_at > CONNECT_TIMEOUT_MS {
            return Vec::new();
        } else if is_opening && end == SERVER && !segment.has_flag(RST) {
            self.tuples[SERVER] = tuple;
        } else if tuple != self.tuples[end] {
            return Vec::new();
        }
        if self.kind == Kind::Udp {
            self.opened_at = self.opened_at.or((end == CLIENT).then_some(now));
            return Vec::from_iter((end == SERVER).then_some((SERVER, segment)));
        } else if self.is_reset[end] {
            let reset = SimSegment { flags: RST, seq: segment.ack, ack: 0, len: 0 };
            return Vec::from_iter((segment.has_flag(ACK) && !segment.has_flag(RST)).then_some((end, reset)));
        }
        let (response, event) = self.endpoints[end].receive_strictly(&segment);
        let mut sent: Vec<Sent> = Vec::from_iter(response.map(|it| (end, it)));
        self.is_reset[end] = event == EndpointEvent::Reset;
        if event == EndpointEvent::Acknowledged && !(is_opening && end == CLIENT) {
            self.opened_at.get_or_insert(now);
            if let Some((sender, line)) =
                FTP_DIALOGUE.get(self.ftp_lines).filter(|(it, _)| !self.is_reset[*it])
            {
                sent.push((*sender, self.endpoints[*sender].send(0, line.len() as u16)));
                self.ftp_lines += 1;
            }
        }
        sent
    }
}
