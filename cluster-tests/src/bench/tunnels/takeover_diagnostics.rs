//! Counters that explain the duration of a WireGuard takeover: what the new active node sent and dropped, and
//! what the emulated peers received.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate_gateway::drops::TunnelDropReason;

use crate::LabError;
use crate::lab::{Lab, ScrapedMetrics};
use crate::traffic::snmp_value;

/// The `kind` labels of the handshake metric, with their meanings.
const HANDSHAKE_KINDS: [(&str, &str); 4] = [
    ("call", "initiations sent"),
    ("call_answered", "valid responses"),
    ("response", "responses sent"),
    ("cookie", "cookie replies"),
];
/// The `cause` labels of packets that are lost between an interface and a worker.
const PORT_LOSS_CAUSES: [&str; 4] = ["transmit_full", "express_lost", "rx_ring_full", "kernel_dropped"];

/// A sample of the counters of one node and of the peers' UDP sockets, by name.
pub(super) struct TakeoverCounters(BTreeMap<String, u64>);

impl TakeoverCounters {
    pub(super) fn read(lab: &Lab, node: u32) -> Result<TakeoverCounters, LabError> {
        let metrics: ScrapedMetrics = lab.member(node).metrics()?;
        let sum = |name: &str, label: &str, value: &str| {
            metrics.sum(name, &[(label, value)]).unwrap_or_default() as u64
        };
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for (kind, meaning) in HANDSHAKE_KINDS {
            counts.insert(meaning.into(), sum("tidegate_wireguard_handshakes_total", "kind", kind));
        }
        for reason in TunnelDropReason::ALL.map(|it| it.into_str()) {
            let count: u64 = sum("tidegate_gateway_dropped_packets_total", "reason", reason);
            counts.insert(format!("gateway drop {reason}"), count);
        }
        for cause in PORT_LOSS_CAUSES {
            counts.insert(format!("port {cause}"), sum("tidegate_port_kernel_events_total", "cause", cause));
        }
        let drops: Value = lab.member(node).get("/v1/drops")?;
        counts.extend(drops["reasons"].as_array().into_iter().flatten().filter_map(|entry| {
            Some((format!("engine drop {}", entry["reason"].as_str()?), entry["packets"].as_u64()?))
        }));
        let snmp: String = lab.client().read_proc_net("snmp")?;
        counts.extend(
            snmp_value(&snmp, "Udp:", "RcvbufErrors").map(|n| ("peer socket overflows".to_owned(), n)),
        );
        Ok(TakeoverCounters(counts))
    }

    /// Lists the counters that have increased since `before`, with their increases.
    pub(super) fn describe_since(&self, before: &TakeoverCounters) -> String {
        let increases = self.0.iter().filter_map(|(name, count)| {
            let increase: u64 = count.saturating_sub(before.0.get(name).copied().unwrap_or(0));
            (increase > 0).then(|| format!("{name} {increase}"))
        });
        increases.collect::<Vec<String>>().join(", ")
    }
}

/// What an emulated peer observed between its previous handshake and the completion of the next one.
#[derive(Default)]
pub(super) struct PeerTrace {
    /// The times at which the peer read an initiation from its socket.
    pub(super) initiations_at: Vec<Instant>,
    /// Initiations that the peer did not answer, for example within 20 ms of its previous response.
    pub(super) unanswered_initiations: usize,
    /// The longest delay of the peer's timer, which shows the backlog of the thread that emulates the peers.
    pub(super) max_timer_delay: Duration,
}

/// A handshake that an emulated peer has completed.
pub(super) struct CompletedHandshake {
    /// True if the peer has traffic.
    pub(super) is_busy: bool,
    pub(super) at: Instant,
    pub(super) trace: PeerTrace,
}

/// Summarises the peers' traces. Times are relative to `killed_at`.
pub(super) fn describe_peers(handshakes: &[CompletedHandshake], killed_at: Instant) -> String {
    let to_ms = |at: &Instant| at.saturating_duration_since(killed_at).as_millis();
    let traces = || handshakes.iter().map(|handshake| &handshake.trace);
    let mut peers_by_initiations: BTreeMap<usize, usize> = BTreeMap::new();
    for trace in traces() {
        *peers_by_initiations.entry(trace.initiations_at.len()).or_default() += 1;
    }
    let mut parts: Vec<String> = vec![
        format!("peers by initiations received {peers_by_initiations:?}"),
        format!("{} unanswered", traces().map(|trace| trace.unanswered_initiations).sum::<usize>()),
        format!(
            "emulator up to {} ms late",
            traces().map(|trace| trace.max_timer_delay.as_millis()).max().unwrap_or(0)
        ),
    ];
    let first: Option<&Instant> = traces().flat_map(|trace| &trace.initiations_at).min();
    parts.extend(first.map(|at| format!("first initiation at {} ms", to_ms(at))));
    for (is_busy, kind) in [(true, "busy"), (false, "idle")] {
        let of_kind = handshakes.iter().filter(|handshake| handshake.is_busy == is_busy);
        if let Some(last) = of_kind.max_by_key(|handshake| handshake.at) {
            let times_ms: Vec<u128> = last.trace.initiations_at.iter().map(to_ms).collect();
            let keys_ms: u128 = to_ms(&last.at);
            parts.push(format!("last {kind} peer: initiations at {times_ms:?} ms, keys at {keys_ms} ms"));
        }
    }
    parts.join("; ")
}
