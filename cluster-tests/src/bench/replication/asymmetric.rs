//! `forward_asymmetric`: established flows whose requests pass through one node of a pair, and whose replies pass
//! through the other. The kernel forwards both directions on one node and replicates nothing, which is its best case.

use std::time::{Duration, Instant};

use super::super::frames::{BenchFlows, FrameSink};
use super::super::receive_thread::ReceiveThread;
use super::super::report::{BenchMethod, BenchRun, BetterWhen};
use super::super::testbed::FORWARDER_CPU;
use super::super::{BenchResult, BenchScale, measure_rotating};
use super::pair::{BenchPair, Implementation, PairSpec};
use crate::LabError;
use crate::sys::StopFlag;

pub const NAME: &str = "forward_asymmetric";
const FLOW_COUNT: u32 = 100_000;
const SETUPS_PER_S: u32 = 40_000;
const MIN_RATIO_TO_SYMMETRIC: f64 = 0.9;
/// The nodes check once per second whether their links accept redirected frames.
const WARM_UP_TIME: Duration = Duration::from_secs(2);

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes; an XDP program at the server answers each one",
    sink: "XDP program at the client's veth: counts the replies, each as two forwarded frames",
    cpu_placement: "CPU 0: generator and first link; CPU 1: all nodes, the other links, the server and the sink",
};

struct EchoPair {
    // Drop order: XDP programs must be detached before their interfaces are removed.
    client: FrameSink,
    _server: FrameSink,
    pair: BenchPair,
}

impl EchoPair {
    fn start(implementation: Implementation, stop: &StopFlag) -> Result<EchoPair, LabError> {
        let replicating: bool = implementation == Implementation::Tidegate;
        let spec = PairSpec {
            implementation,
            replicating,
            capacity: 2 * FLOW_COUNT,
            long_timeouts: false,
            worker_cpu: Some(FORWARDER_CPU as u32),
        };
        let (pair, flows) =
            (BenchPair::start_with_direct_links(spec, stop)?, BenchFlows::through_lab(FLOW_COUNT));
        let mut server: FrameSink = FrameSink::attach(&pair.lab().server(), "eth0", &flows)?;
        pair.send_first_frames(FLOW_COUNT, SETUPS_PER_S, 1, stop)?;
        ReceiveThread::start(&pair.lab().node(), "outside")?;
        server.set_reflect(true)?;
        Ok(EchoPair {
            client: FrameSink::attach(&pair.lab().client(), "eth0", &flows)?,
            _server: server,
            pair,
        })
    }

    fn measure_kpps(&mut self, reply_node: u32, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
        self.pair.link_directly(reply_node)?;
        self.pair.while_sending(FLOW_COUNT, Duration::ZERO, 1, || {
            stop.sleep(WARM_UP_TIME)?;
            let (start, before) = (Instant::now(), self.client.frame_count()?);
            stop.sleep(window)?;
            match self.client.frame_count()? - before {
                0 => Err(LabError::CheckFailed(format!("no reply passed through node {reply_node}"))),
                replies => Ok(2.0 * replies as f64 / start.elapsed().as_secs_f64() / 1e3),
            }
        })
    }
}

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let scale = &scale.in_short_rounds();
    let (mut ours, mut kernel) = (
        EchoPair::start(Implementation::Tidegate, stop)?,
        EchoPair::start(Implementation::Conntrackd, stop)?,
    );
    let [mut kernel_runs, mut symmetric_runs]: [Vec<BenchRun>; 2] = Default::default();
    for round in 0..scale.rounds {
        let [asymmetric, symmetric, linux] = measure_rotating(round, |index| match index {
            0 => ours.measure_kpps(2, scale.window, stop),
            1 => ours.measure_kpps(1, scale.window, stop),
            _ => kernel.measure_kpps(1, scale.window, stop),
        })?;
        progress(&format!("{NAME}: {asymmetric:.0}, symmetric {symmetric:.0}, nf_conntrack {linux:.0} kpps"));
        kernel_runs.push(BenchRun::new(asymmetric, linux));
        symmetric_runs.push(BenchRun::new(asymmetric, symmetric));
    }
    Ok(vec![
        METHOD.build_row("100k", "nf_conntrack", "kpps", BetterWhen::Higher, None, kernel_runs),
        METHOD.build_row(
            "100k",
            "symmetric",
            "kpps",
            BetterWhen::Higher,
            scale.threshold(MIN_RATIO_TO_SYMMETRIC),
            symmetric_runs,
        ),
    ])
}
