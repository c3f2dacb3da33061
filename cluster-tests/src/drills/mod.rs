//! `tidegate-lab drill`: every drill of the product on a lab, with a probe's traffic through it; one summary in the end.
//!
//! | file | holds |
//! |---|---|
//! | `supervise` | starts daemons again that ended, as systemd would |
//! | `probe` | `tidegate probe` at client and server |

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

/// Where the summary goes.
const SUMMARY: &str = "target/drill/summary.json";
/// Sessions that each node's table holds: few, so that it is soon full.
const CAPACITY: u32 = 20_000;
/// For so long nothing reaches the client in a control: longer than any drill promises.
const CUT: Duration = Duration::from_secs(6);

/// How long the control of `table-flood` waits for the drill's epoch.
const EPOCH_WAIT: Duration = Duration::from_secs(60);

/// Which drills, and how.
#[derive(Debug, Clone, Default)]
pub struct DrillOrder {
    /// These alone; none: all that the product has.
    pub only: Vec<String>,
    /// Each with a fault worse than the promise: it must fail.
    pub controls: bool,
}

/// When the lab's tables are full enough for aggressive ageing, and when no more.
const AGING: &str = "\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";

/// A pair with a witness that allows all faults.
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

/// Runs drills on a lab of their own, and writes what came of them.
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

/// Every drill that the product has.
fn names(lab: &Lab) -> Result<Vec<String>, LabError> {
    let list = lab.at(1).json(&["drill", "list"])?;
    let drills = list["drills"].as_array().into_iter().flatten();
    Ok(drills.filter_map(|drill| drill["name"].as_str().map(str::to_owned)).collect())
}

/// Runs one drill and prints its verdict. A control is one that must fail.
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

/// `drill run`, asked at a member; its report, whatever the verdict.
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

/// Waits for the drill's epoch, then sends SYNs faster than aggressive ageing can end them, so that the tables stay above the
/// low watermark until the result is dropped.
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

/// Nothing reaches the client for a while, whatever the cluster does.
fn cut_client(lab: &Lab, stop: &Stop) -> Result<(), LabError> {
    let client = lab.client();
    let nft = |rules: &str| run("ip", &["netns", "exec", client.name(), "nft", rules]).map(drop);
    // The drill has asked the probe by then.
    stop.sleep(Duration::from_millis(1_500))?;
    nft("add table inet control; add chain inet control in { type filter hook input priority 0; policy \
         drop; }")?;
    let slept = stop.sleep(CUT);
    nft("delete table inet control")?;
    slept
}
