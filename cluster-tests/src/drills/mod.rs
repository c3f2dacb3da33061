//! `tidegate-lab drill`: runs the product's drills on a lab under probe traffic, and writes one summary.
//!
//! | Module | Purpose |
//! |---|---|
//! | `supervise` | Restarts daemons that have exited, as systemd would. |
//! | `probe` | Runs `tidegate probe` on the client and the server. |

mod probe;
mod supervise;

pub use probe::DrillTraffic;
pub use supervise::supervised;

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::LabError;
use crate::bench::flood::flood;
use crate::lab::{DEFAULT_POLICY, Lab, LabMember, LabSpec, Routing, VIRTUAL_GROUP};
use crate::sys::{Stop, run, write_file};
use crate::traffic::Flood;

/// The path of the summary file.
const SUMMARY: &str = "target/drill/summary.json";
/// The capacity of each session table. It is small so that it fills quickly.
const CAPACITY: u32 = 20_000;
/// How long a negative control blocks all traffic to the client. This exceeds the outage that any drill
/// allows.
const CUT: Duration = Duration::from_secs(6);

/// How long the negative control of `table-flood` waits for the drill to start aggressive ageing.
const EPOCH_WAIT: Duration = Duration::from_secs(60);

/// The options of a drill run.
#[derive(Debug, Clone, Default)]
pub struct DrillOrder {
    /// The drills to run. If empty, all drills run.
    pub only: Vec<String>,
    /// Runs negative controls: each drill gets a fault that exceeds its limits, and must fail.
    pub controls: bool,
}

/// The watermarks for aggressive ageing in the lab's policy.
const AGING: &str = "\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";

/// Returns the specification of an HA pair with a witness that allows all drill faults.
pub fn spec(name: String) -> LabSpec {
    let policy = Some(format!("{DEFAULT_POLICY}{AGING}{VIRTUAL_GROUP}"));
    LabSpec {
        policy,
        nodes: 2,
        witness: true,
        drills: true,
        daemons_first: true,
        routing: Routing::Virtual,
        capacity: CAPACITY,
        ..LabSpec::new(name)
    }
}

/// Runs the drills on a new lab and writes the summary. Fails if any verdict differs from the expected one.
pub fn run_all(order: &DrillOrder, stop: &Stop) -> Result<(), LabError> {
    let name = format!("drill-{}", std::process::id());
    let lab = Lab::up(spec(name), stop, |step| eprintln!("lab: {step}"))?;
    let reports = supervised(&lab, || {
        let probe = DrillTraffic::start(&lab)?;
        let names = match order.only.is_empty() {
            true => names(&lab)?,
            false => order.only.clone(),
        };
        names.iter().map(|name| one(&lab, &probe, name, order.controls, stop)).collect::<Result<Vec<_>, _>>()
    })?;
    let text = serde_json::to_string_pretty(&json!({ "controls": order.controls, "drills": reports }));
    let text = text.map_err(|error| LabError::Check(error.to_string()))?;
    if let Some(directory) = Path::new(SUMMARY).parent() {
        std::fs::create_dir_all(directory)
            .map_err(|source| LabError::system("create target/drill", source))?;
    }
    write_file(Path::new(SUMMARY), &(text + "\n"))?;
    eprintln!("wrote all reports to {SUMMARY}");
    let wanted = if order.controls { "failed" } else { "passed" };
    let others: Vec<&str> =
        reports.iter().filter(|it| it["verdict"] != wanted).filter_map(|it| it["name"].as_str()).collect();
    match others.is_empty() {
        true => Ok(()),
        false => Err(LabError::Check(format!(
            "these drills should have {wanted} but did not: {}",
            others.join(", ")
        ))),
    }
}

/// Returns the names of all drills, from `drill list`.
fn names(lab: &Lab) -> Result<Vec<String>, LabError> {
    let list = lab.at(1).json(&["drill", "list"])?;
    let drills = list["drills"].as_array().into_iter().flatten();
    Ok(drills.filter_map(|drill| drill["name"].as_str().map(str::to_owned)).collect())
}

/// Runs one drill, prints its verdict and returns its report. If `control` is set, also injects a fault that
/// must make the drill fail.
pub fn one(
    lab: &Lab,
    probe: &DrillTraffic,
    name: &str,
    control: bool,
    stop: &Stop,
) -> Result<Value, LabError> {
    stop.check()?;
    let began = Instant::now();
    let report = std::thread::scope(|scope| {
        let drill = scope.spawn(|| run_drill(lab.at(1), name, Some(&probe.url)));
        let _flood: Option<Flood> = match (control, name) {
            (false, _) => None,
            (true, "table-flood") => Some(outrun_ageing(lab, stop)?),
            (true, _) => cut_client(lab, stop).map(|()| None)?,
        };
        drill.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    let word = |key: &str| report[key].as_str().unwrap_or("?").to_owned();
    println!(
        "{:<22} {:<13} {:>5.1} s  {}",
        name,
        word("verdict"),
        began.elapsed().as_secs_f64(),
        word("summary")
    );
    Ok(report)
}

/// Runs `drill run` on a member and returns the report, whatever the verdict.
pub fn run_drill(at: LabMember<'_>, name: &str, probe: Option<&str>) -> Result<Value, LabError> {
    let mut verb = vec!["drill", "run", name, "--yes", "-o", "json"];
    if let Some(url) = probe {
        verb.extend(["--probe", url]);
    }
    let output = at.tidegate(&verb)?;
    serde_json::from_str(&output.stdout).map_err(|_| {
        LabError::Check(format!("drill {name} produced no report: {}", output.stderr.trim_end()))
    })
}

/// Waits until the drill has started aggressive ageing, then sends SYNs faster than ageing can remove their
/// sessions. The tables stay above the low watermark until the result is dropped.
fn outrun_ageing(lab: &Lab, stop: &Stop) -> Result<Flood, LabError> {
    let flood: Flood = flood(lab, &lab.at(1).netns(), 0)?;
    let began: Instant = Instant::now();
    while lab.at(1).json(&["status"])?["ageing"]["aggressive"] != true {
        if began.elapsed() > EPOCH_WAIT {
            return Err(LabError::Check("the drill did not start aggressive ageing".to_owned()));
        }
        stop.sleep(Duration::from_millis(20))?;
    }
    flood.set_rate(CAPACITY.into());
    Ok(flood)
}

/// Blocks all traffic to the client for `CUT`, whatever the cluster does.
fn cut_client(lab: &Lab, stop: &Stop) -> Result<(), LabError> {
    let client = lab.client();
    let nft = |rules: &str| run("ip", &["netns", "exec", client.name(), "nft", rules]).map(drop);
    // Wait until the drill has queried the probe.
    stop.sleep(Duration::from_millis(1_500))?;
    nft("add table inet control; add chain inet control in { type filter hook input priority 0; policy \
         drop; }")?;
    let slept = stop.sleep(CUT);
    nft("delete table inet control")?;
    slept
}
