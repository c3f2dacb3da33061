//! `nat64`: the methods of `closed_loop` and `iperf3`, with an IPv6 client and an IPv4 server.
//!
//! The baseline is Tayga, a stateless translator on a TUN interface. The kernel adds connection tracking and source
//! NAT, so that both sides do the same job.

use super::closed_loop::{self, CIRCULATING_FRAMES, Ipv6Translation, Rates, RingLoad, SMALL, lower_row};
use super::nat64_lab::{SERVER, enable};
use super::report::BenchRow;
use super::testbed::ForwarderKind::{Conntrack, TcMode, Tidegate};
use super::testbed::start_idle_lab;
use super::tunnels::testbed::ChildGuard;
use super::{BenchResult, BenchScale, bulk_tcp};
use crate::lab::Lab;
use crate::sys::StopFlag;

pub const NAME: &str = "nat64";
const BASELINE_NAME: &str = "tayga";
/// The target for the ratio of packets per CPU second.
const PACKET_RATE_TARGET: f64 = 2.0;

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let mut rows: Vec<BenchRow> = Vec::new();
    // The larger packets have 1,500 bytes in IPv6.
    for (case, frame_lens) in [("small packets", SMALL.frame_lens), ("large packets", &[1_494])] {
        let native: RingLoad = RingLoad { flows: CIRCULATING_FRAMES as u32, frame_lens, ..SMALL };
        let nat64: RingLoad = RingLoad { ipv6: Some(Ipv6Translation::Nat64), ..native };
        let nat44: RingLoad = RingLoad { has_nat: true, ..native };
        let forwarders = [(Tidegate, nat64), (Conntrack, nat64), (TcMode, nat64), (Tidegate, nat44)];
        let rates: Rates = closed_loop::measure(forwarders, scale, stop, &mut |text| {
            progress(&format!("{NAME} {case}: {text}"))
        })?;
        let target: Option<f64> = scale.threshold(PACKET_RATE_TARGET);
        rows.push(lower_row(case, &rates, [0, 1], BASELINE_NAME, target));
        rows.push(lower_row(&format!("{case}, TC mode"), &rates, [2, 1], BASELINE_NAME, target));
        rows.push(lower_row(case, &rates, [0, 3], "IPv4 NAT", None));
    }
    let (scale, server): (&BenchScale, &str) = (&scale.in_short_rounds(), &SERVER.to_string());
    let kernel: Lab = start_idle_lab(Conntrack, false, stop)?;
    let _tayga: Option<ChildGuard> = enable(&kernel, stop)?;
    for (case, kind) in [("bulk TCP", Tidegate), ("bulk TCP, TC mode", TcMode)] {
        let ours: Lab = start_idle_lab(kind, false, stop)?;
        enable(&ours, stop)?;
        rows.push(bulk_tcp::compare_labs(
            case,
            [&ours, &kernel],
            BASELINE_NAME,
            server,
            scale,
            stop,
            progress,
        )?);
    }
    Ok(rows.into_iter().map(|row| BenchRow { name: NAME.to_owned(), ..row }).collect())
}
