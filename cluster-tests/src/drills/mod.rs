//! `tidegate-lab drill`: runs the product's drills on a lab under probe traffic, and writes one summary.
//!
//! | Module | Purpose |
//! |---|---|
//! | `supervise` | Restarts daemons that have exited, as systemd would. |
//! | `probe` | Runs `tidegate probe` on the client and the server. |

mod probe;
mod supervise;

pub use probe::DrillTraffic;
pub use supervise::with_supervisor;

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::LabError;
use crate::bench::flood::start_syn_flood;
use crate::ecmp::{self, BgpSite, Suite};
use crate::lab::{DEFAULT_POLICY, Lab, LabMember, LabSpec, Routing, VIRTUAL_GROUP_TOML};
use crate::sys::deadline::Deadline;
use crate::sys::{StopFlag, run, write_file};
use crate::traffic::Flood;

/// The path of the summary file.
const SUMMARY_PATH: &str = "target/drill/summary.json";
/// The capacity of each session table. It is small so that it fills quickly.
const SESSION_CAPACITY: u32 = 20_000;
/// How long a negative control blocks all traffic to the client. This exceeds the outage that any drill
/// allows.
const CLIENT_BLOCK_DURATION: Duration = Duration::from_secs(6);

/// How long the negative control of `table-flood` waits for aggressive ageing to start or to stop.
const AGEING_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Without a witness, these drills leave a node that knows of no other member, and so keeps its routes.
const ISOLATING_DRILLS: [&str; 5] =
    ["sync-cut", "one-way-cut", "partition", "sync-switch", "policy-under-failure"];

/// The options of a drill run.
#[derive(Debug, Clone, Default)]
pub struct DrillOptions {
    /// The drills to run. If empty, all drills run.
    pub only: Vec<String>,
    /// Runs negative controls: each drill gets a fault that exceeds its limits, and must fail.
    pub negative_controls: bool,
    /// Uses three nodes between BGP routers instead of a pair.
    pub ecmp: bool,
}

/// The watermarks for aggressive ageing in the lab's policy.
const AGING_TOML: &str = "\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";

/// Returns the specification of an HA pair with a witness that allows all drill faults.
pub fn lab_spec(name: String) -> LabSpec {
    let policy = Some(format!("{DEFAULT_POLICY}{AGING_TOML}{VIRTUAL_GROUP_TOML}"));
    LabSpec {
        policy,
        nodes: 2,
        witness: true,
        allow_drills: true,
        prioritize_daemons: true,
        routing: Routing::Virtual,
        capacity: SESSION_CAPACITY,
        ..LabSpec::new(name)
    }
}

/// Like `lab_spec`, for three nodes of a [`BgpSite`].
pub fn ecmp_lab_spec(name: String) -> Result<LabSpec, LabError> {
    let mut spec = LabSpec { nodes: 3, witness: false, routing: Routing::Single, ..lab_spec(name) };
    ecmp::adapt_spec(&mut spec)?;
    // Replies must outwait the delay of `slow-peer`.
    spec.policy =
        spec.policy.map(|policy| policy.replace(ecmp::FIXED_PARK_TIME, "park_ms = 500\n") + AGING_TOML);
    Ok(spec)
}

/// Returns the names of the checks that failed.
pub fn failed_checks(report: &Value) -> Vec<&str> {
    let checks = report["checks"].as_array().into_iter().flatten();
    checks.filter(|it| it["verdict"] == "failed").filter_map(|it| it["name"].as_str()).collect()
}

fn is_as_expected(report: &Value, options: &DrillOptions) -> bool {
    let (name, failed) = (report["name"].as_str().unwrap_or_default(), failed_checks(report));
    if options.negative_controls {
        report["verdict"] == "failed"
            && (name == "table-flood" || ["gaps", "new connections"].iter().all(|it| failed.contains(it)))
    } else if options.ecmp && ISOLATING_DRILLS.contains(&name) {
        failed == ["new connections"]
    } else {
        report["verdict"] == "passed"
    }
}

/// Runs the drills on a new lab and writes the summary. Fails if any verdict differs from the expected one.
pub fn run_all(options: &DrillOptions, stop: &StopFlag) -> Result<(), LabError> {
    let name = format!("drill-{}", std::process::id());
    let spec: LabSpec = if options.ecmp { ecmp_lab_spec(name)? } else { lab_spec(name) };
    let lab = Lab::up(spec, stop, |step| eprintln!("lab: {step}"))?;
    let site: Option<BgpSite<'_>> =
        options.ecmp.then(|| BgpSite::start(&lab, Suite::Bird, stop)).transpose()?;
    let reports = with_supervisor(&lab, || {
        let probe = site.as_ref().map_or_else(|| DrillTraffic::start(&lab), DrillTraffic::start_routed)?;
        let names = match options.only.is_empty() {
            true => drill_names(&lab)?.into_iter().filter(|it| !options.ecmp || it != "switchover").collect(),
            false => options.only.clone(),
        };
        names
            .iter()
            .map(|name| {
                site.as_ref().map_or(Ok(()), BgpSite::wait_recovered)?;
                run_and_report(&lab, &probe, name, options.negative_controls, stop)
            })
            .collect::<Result<Vec<_>, _>>()
    })?;
    let text =
        serde_json::to_string_pretty(&json!({ "controls": options.negative_controls, "drills": reports }));
    let text = text.map_err(|error| LabError::CheckFailed(error.to_string()))?;
    if let Some(directory) = Path::new(SUMMARY_PATH).parent() {
        std::fs::create_dir_all(directory)
            .map_err(|source| LabError::system("create target/drill", source))?;
    }
    write_file(Path::new(SUMMARY_PATH), &(text + "\n"))?;
    eprintln!("wrote all reports to {SUMMARY_PATH}");
    let unexpected: Vec<&str> = reports
        .iter()
        .filter(|it| !is_as_expected(it, options))
        .filter_map(|it| it["name"].as_str())
        .collect();
    match unexpected.is_empty() {
        true => Ok(()),
        false => Err(LabError::CheckFailed(format!(
            "these drills had an unexpected result: {}",
            unexpected.join(", ")
        ))),
    }
}

/// Returns the names of all drills, from `drill list`.
fn drill_names(lab: &Lab) -> Result<Vec<String>, LabError> {
    let list = lab.member(1).json(&["drill", "list"])?;
    let drills = list["drills"].as_array().into_iter().flatten();
    Ok(drills.filter_map(|drill| drill["name"].as_str().map(str::to_owned)).collect())
}

/// Runs one drill, prints its verdict and returns its report. If `negative_control` is set, also injects a fault that
/// must make the drill fail.
pub fn run_and_report(
    lab: &Lab,
    probe: &DrillTraffic,
    name: &str,
    negative_control: bool,
    stop: &StopFlag,
) -> Result<Value, LabError> {
    stop.check()?;
    let start = Instant::now();
    let report = std::thread::scope(|scope| {
        let drill = scope.spawn(|| run_drill(lab.member(1), name, Some(&probe.url)));
        let _flood: Option<Flood> = match (negative_control, name) {
            (false, _) => None,
            (true, "table-flood") => Some(outrun_ageing(lab, stop)?),
            (true, _) => block_client_traffic(lab, stop).map(|()| None)?,
        };
        drill.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    let field = |key: &str| report[key].as_str().unwrap_or("?").to_owned();
    println!(
        "{:<22} {:<13} {:>5.1} s  {}",
        name,
        field("verdict"),
        start.elapsed().as_secs_f64(),
        field("summary")
    );
    if negative_control && name == "table-flood" {
        wait_for_normal_ageing(lab, stop)?;
    }
    Ok(report)
}

/// Runs `drill run` on a member and returns the report, whatever the verdict.
pub fn run_drill(member: LabMember<'_>, name: &str, probe_url: Option<&str>) -> Result<Value, LabError> {
    let mut arguments = vec!["drill", "run", name, "--yes", "-o", "json"];
    if let Some(url) = probe_url {
        arguments.extend(["--probe", url]);
    }
    let output = member.tidegate(&arguments)?;
    serde_json::from_str(&output.stdout).map_err(|_| {
        LabError::CheckFailed(format!("drill {name} produced no report: {}", output.stderr.trim_end()))
    })
}

/// Waits until the drill has started aggressive ageing, then sends SYNs faster than ageing can remove their
/// sessions. The tables stay above the low watermark until the result is dropped.
fn outrun_ageing(lab: &Lab, stop: &StopFlag) -> Result<Flood, LabError> {
    let flood: Flood = start_syn_flood(lab, &lab.member(1).netns(), 0)?;
    let start: Instant = Instant::now();
    while lab.member(1).status()?["ageing"]["aggressive"] != true {
        if start.elapsed() > AGEING_CHANGE_TIMEOUT {
            return Err(LabError::CheckFailed("the drill did not start aggressive ageing".to_owned()));
        }
        stop.sleep(Duration::from_millis(20))?;
    }
    flood.set_rate(SESSION_CAPACITY.into());
    Ok(flood)
}

/// Waits until every member has stopped aggressive ageing, because the next flood drill would refuse to start.
fn wait_for_normal_ageing(lab: &Lab, stop: &StopFlag) -> Result<(), LabError> {
    let start: Instant = Instant::now();
    for member in lab.members() {
        while member.status()?["ageing"]["aggressive"] == true {
            if start.elapsed() > AGEING_CHANGE_TIMEOUT {
                return Err(LabError::CheckFailed(format!(
                    "{} did not stop aggressive ageing",
                    member.name()
                )));
            }
            stop.sleep(Duration::from_millis(200))?;
        }
    }
    Ok(())
}

/// Waits until a drill has passed its checks of the cluster and the probe. Reads the logs, because the drill's fault
/// can delay the API.
pub fn wait_for_drill_start(lab: &Lab, stop: &StopFlag) -> Result<(), LabError> {
    Deadline::new(stop).poll_until_ok("the drill", || {
        for member in lab.members() {
            let log = member.log()?;
            if log.rfind("drill started") > log.rfind("drill finished") {
                return Ok(None);
            }
        }
        Ok(Some("no member has started it".to_owned()))
    })
}

/// Blocks all traffic to the client for `CLIENT_BLOCK_DURATION`, whatever the cluster does.
fn block_client_traffic(lab: &Lab, stop: &StopFlag) -> Result<(), LabError> {
    let client = lab.client();
    let nft = |rules: &str| run("ip", &["netns", "exec", client.name(), "nft", rules]).map(drop);
    wait_for_drill_start(lab, stop)?;
    nft("add table inet control; add chain inet control in { type filter hook input priority 0; policy \
         drop; }")?;
    let slept = stop.sleep(CLIENT_BLOCK_DURATION);
    nft("delete table inet control")?;
    slept
}
