//! `policy_apply_10k_rules`: the time from submitting a policy of 10,000 rules until all engines of three
//! nodes enforce it. The baseline is nftables loading the same number of rules on one node.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::Instant;

use super::policy_commit::{apply_policy, connect_to_leader, start_cluster};
use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::{BenchResult, BenchScale, measure_alternating};
use crate::LabError;
use crate::lab::{Forwarder, Lab, LabSpec};
use crate::policies::{self, PolicyShape};
use crate::sys::{StopFlag, run_in, write_file};
use tidegate_test_support::SeededRng;

pub const NAME: &str = "policy_apply_10k_rules";
const RULE_COUNT: u32 = 10_000;
const PREFIX_COUNT: u32 = 20_000;
/// The number of engines per node.
const ENGINES_PER_NODE: u32 = 2;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "HTTP to the leader's Unix socket; `nft -f`, one transaction, plain rules of two prefixes and a \
                         port",
    sink: "three nodes of two engines each; the kernel's nf_tables in one namespace",
    cpu_placement: "all of it on all CPUs, as the kernel runs it",
};

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the cluster"));
    let lab = start_cluster("10k", ENGINES_PER_NODE, stop)?;
    let name = format!("bench-{}-nft", std::process::id());
    let nft_lab = Lab::up(LabSpec { forwarder: Forwarder::External, ..LabSpec::new(name) }, stop, |_| ())?;
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        stop.check()?;
        let seed = u64::from(round);
        let [ours, theirs] = measure_alternating(round, |index| match index {
            0 => measure_apply_ms(&lab, seed),
            _ => measure_nft_load_ms(&nft_lab, seed),
        })?;
        progress(&format!("{NAME}: round {}: {ours:.0} ms; nft {theirs:.0} ms", round + 1));
        runs.push(BenchRun::new(ours, theirs));
    }
    Ok(vec![METHOD.build_row("3 nodes, 6 engines", "nft, 1 node", "ms", BetterWhen::Lower, None, runs)])
}

/// Returns the milliseconds until all engines of all nodes enforce a generated policy.
fn measure_apply_ms(lab: &Lab, seed: u64) -> Result<f64, LabError> {
    let text = policies::generate_policy(PolicyShape::Mixed, RULE_COUNT, PREFIX_COUNT, seed);
    let mut connection = connect_to_leader(lab)?;
    let start = Instant::now();
    apply_policy(&mut connection, &text)?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// Returns the milliseconds that `nft` takes to load a generated rule set.
fn measure_nft_load_ms(lab: &Lab, seed: u64) -> Result<f64, LabError> {
    let path = lab.plan().dir.join("rules.nft");
    write_file(&path, &generate_nft_rules(seed))?;
    let start = Instant::now();
    let loaded = run_in(Some(&lab.node()), "nft", &["-f", &path.display().to_string()])?;
    let elapsed_ms = start.elapsed().as_secs_f64() * 1e3;
    if loaded.success {
        Ok(elapsed_ms)
    } else {
        Err(LabError::CheckFailed(format!("nft: {}", loaded.stderr)))
    }
}

fn generate_nft_rules(seed: u64) -> String {
    let mut rng = SeededRng::new(seed);
    let mut text = String::from(
        "table inet filter {}\ndelete table inet filter\ntable inet filter {\n  chain forward {\n    \
         type filter hook forward priority 0; policy drop;\n",
    );
    for _ in 0..RULE_COUNT {
        let [source, destination] =
            [0; 2].map(|_: u32| Ipv4Addr::from_bits(crate::policies::random_address(&mut rng) & 0xffff_ff00));
        let port = policies::FIRST_APPLICATION_PORT + rng.below(200) as u16;
        let _ = writeln!(text, "    ip saddr {source}/24 ip daddr {destination}/24 udp dport {port} accept");
    }
    text + "  }\n}\n"
}
