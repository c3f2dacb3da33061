//! The chaos test on three nodes between two BGP routers.

use std::time::Instant;

use super::cluster::verify_sessions;
use super::{ChaosOptions, evidence, resources};
use crate::LabError;
use crate::ecmp::{BgpSite, Fault, SiteTraffic, Suite, adapt_spec};
use crate::lab::{Lab, LabSpec};
use crate::sys::StopFlag;
use crate::sys::deadline::Deadline;
use tidegate_test_support::SeededRng;

const NODES: u32 = 3;

/// Each round has one fault, and in a third of them another node is drained meanwhile. Stops at the first violation.
pub(super) fn run(options: &ChaosOptions, suite: Suite, stop: &StopFlag) -> Result<(), LabError> {
    let mut spec = LabSpec {
        nodes: NODES,
        capacity: 20_000,
        has_mixed_hooks: options.is_soak,
        ..LabSpec::new(&options.lab_name)
    };
    adapt_spec(&mut spec)?;
    let lab = Lab::up(spec, stop, |_| ())?;
    let mut site = BgpSite::start(&lab, suite, stop)?;
    let (traffic, start, mut rng) =
        (SiteTraffic::start(&site)?, Instant::now(), SeededRng::new(options.seed));
    for number in (1..).take_while(|_| start.elapsed() < options.duration) {
        let (fault, node) = (Fault::ALL[rng.below(Fault::ALL.len() as u32) as usize], 1 + rng.below(NODES));
        let drained: Option<u32> = (rng.below(3) == 0).then_some(1 + node % NODES);
        if number < options.first_round {
            continue;
        }
        let round: String = format!("{number}: {fault:?} on node{node}, drained: {drained:?}");
        match site
            .survive(&traffic, fault, node, drained)
            .and_then(|it| verify_sessions(&lab, &Deadline::new(stop)).map(|()| it))
        {
            Ok(outage) => println!("{:>5} s  {round}: {outage:?}", start.elapsed().as_secs()),
            Err(LabError::Interrupted) => return Err(LabError::Interrupted),
            Err(error) => {
                println!("VIOLATION, seed {}, turn {round}: {error}", options.seed);
                let directory =
                    evidence::save_diagnostics(&lab, &format!("seed-{}-turn-{number}", options.seed))?;
                println!("{} holds all logs and states", directory.display());
                return Err(error);
            }
        }
        if options.is_soak {
            resources::print_resources(&lab)?;
        }
    }
    Ok(())
}
