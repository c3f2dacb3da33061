//! Drives a TCP connection between the raw endpoints, one segment at a time.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::Value;

use super::raw::{Arrived, QUIET, RawPair, RawSegment, v4};
use super::{PATIENCE, TestLab, until};

/// Initial sequence numbers of the client and the server.
pub const CLIENT: u32 = 1_000;
pub const SERVER: u32 = 500_000;
/// The unscaled window that both sides advertise.
pub const WINDOW: u16 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentSender {
    Client,
    Server,
}

/// A scripted TCP connection between the raw endpoints, through the node.
pub struct TcpTalk<'a> {
    pub lab: &'a TestLab,
    pub pair: &'a RawPair,
    pub client: (IpAddr, u16),
    pub server: (IpAddr, u16),
}

/// Source of payload bytes.
static PAYLOAD: [u8; 1000] = [0x5a; 1000];

/// Builds a segment with `len` payload bytes, at most 1000.
pub fn segment(flags: &str, seq: u32, ack: u32, len: usize) -> RawSegment<'_> {
    RawSegment { flags, seq, ack, window: WINDOW, payload: &PAYLOAD[..len], ..RawSegment::default() }
}

impl<'a> TcpTalk<'a> {
    /// Prepares an IPv4 connection from client port `port` to server port 7000. Discards queued frames.
    pub fn new(lab: &'a TestLab, pair: &'a RawPair, port: u16) -> TcpTalk<'a> {
        let (client, server) = v4(pair);
        pair.forget();
        TcpTalk { lab, pair, client: (client, port), server: (server, 7000) }
    }

    fn send(&self, from: SegmentSender, s: &RawSegment<'_>) {
        match from {
            SegmentSender::Client => self.pair.client.tcp(self.client, self.server, s),
            SegmentSender::Server => self.pair.server.tcp(self.server, self.client, s),
        }
    }

    /// Returns the next segment of this connection that arrives at the peer of `from`, or `None` on timeout.
    pub fn arrives(&self, from: SegmentSender, patience: Duration) -> Option<Arrived> {
        let (end, at, source) = match from {
            SegmentSender::Client => (&self.pair.server, self.server.1, self.client),
            SegmentSender::Server => (&self.pair.client, self.client.1, self.server),
        };
        loop {
            let seen = end.tcp_arrival(at, patience)?;
            if (seen.source, seen.source_port) == source {
                return Some(seen);
            }
        }
    }

    /// Sends a segment and asserts that it is the next to arrive at the other side, unchanged.
    pub fn passes(&self, from: SegmentSender, flags: &str, seq: u32, ack: u32, len: usize) {
        self.send(from, &segment(flags, seq, ack, len));
        let seen = self
            .arrives(from, PATIENCE)
            .unwrap_or_else(|| panic!("{flags} {seq} {ack} +{len} does not arrive"));
        assert!(seen.checksums_right);
        let got = (seen.flags.as_str(), seen.seq, seen.ack, seen.payload.len());
        assert_eq!(got, (flags, seq, ack, len));
    }

    /// Sends a segment and asserts that it is dropped for `reason`. A following [`TcpTalk::passes`] confirms
    /// that it did not arrive late.
    pub fn stopped(&self, from: SegmentSender, flags: &str, seq: u32, ack: u32, len: usize, reason: &str) {
        let before = self.lab.drops(reason).unwrap();
        self.send(from, &segment(flags, seq, ack, len));
        until(&format!("{flags} {seq} {ack} +{len} counts as {reason}"), || {
            self.lab.drops(reason).unwrap() > before
        });
        assert_eq!(self.arrives(from, QUIET), None, "{flags} {seq} {ack} +{len}");
    }

    /// Sends a client segment that must not be forwarded, and returns the segments that the client and the
    /// server receive instead.
    pub fn answered(&self, flags: &str, seq: u32, ack: u32, len: usize) -> [Option<Arrived>; 2] {
        self.send(SegmentSender::Client, &segment(flags, seq, ack, len));
        [SegmentSender::Server, SegmentSender::Client].map(|from| self.arrives(from, PATIENCE))
    }

    /// Performs the three-way handshake.
    pub fn connect(&self) {
        self.passes(SegmentSender::Client, "S", CLIENT, 0, 0);
        self.passes(SegmentSender::Server, "SA", SERVER, CLIENT + 1, 0);
        self.passes(SegmentSender::Client, "A", CLIENT + 1, SERVER + 1, 0);
    }

    /// Returns the connection's session, if the node lists it.
    pub fn session(&self) -> Option<Value> {
        let port = self.client.1.to_string();
        let found = self.lab.sessions(&["--protocol", "tcp", "--source-port", &port]).unwrap();
        assert!(found.len() <= 1, "{found:?}");
        found.into_iter().next()
    }

    /// Returns the session's state and its timeout in seconds.
    pub fn state(&self) -> (String, f64) {
        let s = self.session().expect("a session");
        (s["state"].as_str().unwrap().to_owned(), s["timeout_s"].as_f64().unwrap())
    }

    /// Returns the session's expiry time in seconds after its first packet. The value stays constant while no
    /// packet arrives.
    pub fn ends_at_s(&self) -> f64 {
        let s = self.session().expect("a session");
        s["age_s"].as_f64().unwrap() + s["remaining_s"].as_f64().unwrap()
    }

    /// Waits until the session has been removed.
    pub fn is_gone(&self) {
        until("the session goes", || self.session().is_none());
    }
}

/// Writes `base` followed by `extra` to the node's policy file, and reloads it.
pub fn policy(lab: &TestLab, base: &str, extra: &str) {
    std::fs::write(&lab.plan().nodes[0].policy, format!("{base}\n{extra}\n")).unwrap();
    let taken = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(taken.code, Some(0), "{extra}: {}{}", taken.stdout, taken.stderr);
}
