//! `closed_loop`: the packets that a forwarder handles per second of CPU time.
//!
//! UDP frames circulate between two hosts, so no generator limits the rate. The time is that of the node's two receive
//! threads, their CPU's softirq thread and the whole daemon. A lost frame fails the benchmark.
//!
//! Linux runs with `nf_conntrack_checksum=0`, because a NIC would verify checksums for it. The hosts' CPU decides in which
//! cache the frames are, so every round measures both placements, and each row reports the one with the lower ratio.

mod ring;

pub(super) use ring::CIRCULATING_FRAMES;
pub use ring::{IMIX, Ipv6Translation, Ring, RingLoad};

use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::testbed::{FORWARDER_CPU, ForwarderKind, GENERATOR_CPU};
use super::{BenchResult, BenchScale, measure_rotating, readme_table};
use crate::LabError;
use crate::sys::StopFlag;
use ForwarderKind::{BareRedirect, Conntrack, TcMode, Tidegate};

pub const NAME: &str = "closed_loop";
const FORWARDER_COUNT: usize = 4;
/// The target for the ratio of a node with a virtual MAC address to one without.
const VIRTUAL_MAC_TARGET: f64 = 0.9;
pub(super) const SMALL: RingLoad = RingLoad {
    flows: 1_000,
    frame_lens: &[60],
    has_nat: false,
    ipv6: None,
    has_virtual_mac: false,
    is_policed: false,
};
/// Each case with its load, and the target for the ratio of native XDP to nf_conntrack.
const CASES: [(&str, RingLoad, Option<f64>); 6] = [
    ("1k", SMALL, Some(4.5)),
    ("1k, virtual MAC", RingLoad { has_virtual_mac: true, ..SMALL }, None),
    ("1M scattered", RingLoad { flows: 1_000_000, ..SMALL }, Some(3.0)),
    ("1k, NAT", RingLoad { has_nat: true, ..SMALL }, None),
    ("1k, IMIX", RingLoad { frame_lens: IMIX, ..SMALL }, None),
    ("1k, 1514 bytes", RingLoad { frame_lens: &[1_514], ..SMALL }, Some(3.0)),
];
const PLACEMENTS: [(usize, &str); 2] =
    [(FORWARDER_CPU, "CPU 1: forwarder and hosts"), (GENERATOR_CPU, "CPU 0: hosts; CPU 1: forwarder")];

/// Thousands of packets per CPU second, by placement, round and forwarder.
pub(super) type Rates = [Vec<[f64; FORWARDER_COUNT]>; PLACEMENTS.len()];

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows = Vec::new();
    for (case, load, target) in CASES {
        if scale.is_readme_only && !readme_table::has_row(NAME, case) {
            continue;
        }
        progress(&format!("{NAME} {case}: setting up the flows"));
        let (reference, reference_target) = match load.has_virtual_mac {
            true => ((Tidegate, SMALL), scale.threshold(VIRTUAL_MAC_TARGET)),
            false => ((BareRedirect, load), None),
        };
        let forwarders = [(Tidegate, load), (Conntrack, load), (TcMode, load), reference];
        let rates =
            measure(forwarders, scale, stop, &mut |text| progress(&format!("{NAME} {case}: {text}")))?;
        rows.push(lower_row(
            case,
            &rates,
            [0, 1],
            Conntrack.name(),
            target.and_then(|ratio| scale.threshold(ratio)),
        ));
        rows.push(lower_row(case, &rates, [0, 3], reference.0.name(), reference_target));
        rows.push(lower_row(&format!("{case}, TC mode"), &rates, [2, 1], Conntrack.name(), None));
    }
    Ok(rows)
}

pub(super) fn measure(
    forwarders: [(ForwarderKind, RingLoad); FORWARDER_COUNT],
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> Result<Rates, LabError> {
    let mut rings = forwarders
        .iter()
        .map(|(kind, load)| Ring::start(*kind, *load, stop))
        .collect::<Result<Vec<_>, _>>()?;
    let mut rates = Rates::default();
    for round in 0..scale.rounds {
        for ((cpu, _), rounds) in PLACEMENTS.iter().zip(&mut rates) {
            let results =
                measure_rotating(round, |index| Ok(rings[index].measure(*cpu, scale.window, stop)? / 1e3))?;
            let named: Vec<_> = forwarders
                .iter()
                .zip(results)
                .map(|((kind, _), rate)| format!("{} {rate:.0}", kind.name()))
                .collect();
            progress(&format!(
                "round {}, hosts on CPU {cpu}: {} k per CPU second",
                round + 1,
                named.join(", ")
            ));
            rounds.push(results);
        }
    }
    Ok(rates)
}

/// Compares two of the forwarders in the placement that is worse for the first.
pub(super) fn lower_row(
    case: &str,
    rates: &Rates,
    [ours, theirs]: [usize; 2],
    baseline: &str,
    target: Option<f64>,
) -> BenchRow {
    let [shared, separate] = std::array::from_fn(|placement| {
        let method = BenchMethod {
            name: NAME,
            generator: "240 UDP frames circulate between two XDP programs, over random flows, with valid checksums",
            sink: "the client collects all frames after each round",
            cpu_placement: PLACEMENTS[placement].1,
        };
        let runs = rates[placement].iter().map(|round| BenchRun::new(round[ours], round[theirs])).collect();
        method.build_row(case, baseline, "k packets/CPU s", BetterWhen::Higher, target, runs)
    });
    if shared.ratio <= separate.ratio { shared } else { separate }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_has_its_own_worse_placement() {
        let rates = [vec![[8.0, 2.0, 4.0, 9.0]], vec![[5.0, 1.0, 1.5, 9.0]]];
        assert_eq!([[0, 1], [2, 1]].map(|pair| lower_row("1k", &rates, pair, "", None).ratio), [4.0, 1.5]);
    }
}
