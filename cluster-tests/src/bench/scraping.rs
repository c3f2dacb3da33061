//! `forward_while_scraping`: the forwarding rate while the node's metrics are scraped a hundred times per
//! second, compared with no scraping.
//!
//! The first case offers half of the node's maximum rate, at which scraping must not cause loss. The second
//! case saturates the node, so every cycle taken from its CPU shows, including those of the scraper itself.
//! That row has no pass threshold.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::bed::{Bed, BedKind};
use super::frames::BenchFlows;
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale};
use crate::LabError;
use crate::lab::http_get;
use crate::sys::Stop;

pub const NAME: &str = "forward_while_scraping";
/// The interval between scrapes.
const INTERVAL: Duration = Duration::from_millis(10);
/// The minimum ratio of the forwarding rate with and without scraping, at half load.
const GATE: f64 = 0.98;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes",
    sink: "XDP program at the server's veth; 100 scrapes of /metrics a second, each a connection",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink; \
                         scraper and control side where the kernel runs them",
};

/// Measures alternately with and without scraping.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: setting up the flows"));
    let flows = BenchFlows::through_lab(1_000);
    let bed = Bed::make(BedKind::Tidegate, flows, stop)?;
    let half = (bed.saturate(scale.window, stop)? / 2.0) as u32;
    let mut rows = Vec::new();
    for (case, pace, gate) in [("half load", Some(half), Some(GATE)), ("saturated", None, None)] {
        let load = || match pace {
            None => bed.saturate(scale.window, stop),
            Some(pace) => bed.pace(pace, || {
                stop.sleep(Duration::from_millis(500))?;
                bed.measure(scale.window, stop)
            }),
        };
        let mut runs = Vec::new();
        for round in 0..scale.rounds {
            let before = if round % 2 == 0 { Some(load()?) } else { None };
            let (scraped, scrapes_per_s) = while_scraping(&bed, load)?;
            let calm = before.map_or_else(load, Ok)?;
            progress(&format!(
                "{NAME} {case}: round {}: {:.0} kpps under {scrapes_per_s:.0} scrapes a second, {:.0} without",
                round + 1,
                scraped / 1e3,
                calm / 1e3
            ));
            runs.push(BenchRun::new(scraped / 1e3, calm / 1e3));
        }
        rows.push(METHOD.row(
            case,
            "nobody scrapes",
            "kpps",
            Better::Higher,
            gate.filter(|_| scale.gated),
            runs,
        ));
    }
    Ok(rows)
}

/// Runs `work` while another thread scrapes the metrics. Returns the result and the completed scrapes per
/// second.
fn while_scraping<T>(bed: &Bed, work: impl FnOnce() -> Result<T, LabError>) -> Result<(T, f64), LabError> {
    let (done, start) = (AtomicBool::new(false), Instant::now());
    std::thread::scope(|scope| {
        let scraping = scope.spawn(|| {
            let (node, mut answered) = (bed.lab().node(), 0);
            while !done.load(Ordering::Relaxed) {
                let (status, _) = http_get(&node, "/metrics")?;
                if status != 200 {
                    return Err(LabError::Check(format!("/metrics answers {status}")));
                }
                answered += 1;
                // Keep a fixed schedule, to catch up after a slow scrape.
                std::thread::sleep((INTERVAL * answered).saturating_sub(start.elapsed()));
            }
            Ok(answered)
        });
        let worked = work();
        done.store(true, Ordering::Relaxed);
        let answered = scraping.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok((worked?, f64::from(answered) / start.elapsed().as_secs_f64()))
    })
}
