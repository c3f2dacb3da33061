//! Implements `status --require`.

use super::old_cluster::{self, OldCluster};
use crate::args::status::Requirement;
use serde::Deserialize;
use serde_json::Value;
use std::time::{Duration, Instant};
use tidegate_api::client::{ControlClient, failure_from_json_error};
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::request::{self, ApiRequest};
use tidegate_api::{MemberRole, Status};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a daemon that has accepted the connection counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The status that the command prints.
pub(super) enum Report {
    Parsed(Box<Status>),
    /// The response of a daemon in a cluster that is too old, if it lacks fields of [`Status`].
    Unparsed(Value),
}

pub(super) struct Outcome {
    pub(super) report: Report,
    /// A message if the requirement is not met.
    pub(super) shortfall: Option<String>,
    /// True if the requirement is not met, but may be met later without the operator.
    may_improve: bool,
}

impl Outcome {
    fn new(status: Status, summary: &str, problems: &[String]) -> Outcome {
        let shortfall = (!problems.is_empty()).then(|| format!("{summary}:\n  {}", problems.join("\n  ")));
        Outcome { report: Report::Parsed(Box::new(status)), may_improve: shortfall.is_some(), shortfall }
    }
}

type CheckResult = Result<Outcome, CommandFailure>;

/// Repeats the check until the requirement is met, waiting cannot help, or `wait` has passed.
pub(super) async fn wait_for(
    client: &ControlClient,
    requirement: Requirement,
    wait: Duration,
) -> CheckResult {
    let started_at: Instant = Instant::now();
    loop {
        let result: CheckResult =
            tokio::time::timeout(RESPONSE_TIMEOUT, check(client, requirement)).await.unwrap_or_else(|_| {
                Err(CommandFailure::new(
                    Exit::Unreachable,
                    "the daemon does not answer\n  help: see the daemon's log",
                ))
            });
        let may_improve: bool = matches!(
            result,
            Ok(Outcome { may_improve: true, .. }) | Err(CommandFailure { exit_code: Exit::Unreachable, .. })
        );
        if !may_improve || started_at.elapsed() >= wait {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn check(client: &ControlClient, requirement: Requirement) -> CheckResult {
    match requirement {
        Requirement::Ready => {
            let problems = client.readiness_probe().await?.problems;
            Ok(Outcome::new(client.get(request::Status).await?, "this node is not ready", &problems))
        }
        Requirement::Redundant => check_redundancy(client).await,
    }
}

async fn check_redundancy(client: &ControlClient) -> CheckResult {
    let text = client.get_text(request::Status::PATH).await?;
    let json: Value = serde_json::from_str(&text).map_err(failure_from_json_error)?;
    let status = Status::deserialize(&json);
    if let Some(OldCluster { message, is_about_to_rise }) =
        old_cluster::detect(&json).map_err(failure_from_json_error)?
    {
        let report = status.map_or(Report::Unparsed(json), |status| Report::Parsed(Box::new(status)));
        return Ok(Outcome { report, shortfall: Some(message), may_improve: is_about_to_rise });
    }
    let status = status.map_err(failure_from_json_error)?;
    let problems = redundancy_problems(&status)?;
    Ok(Outcome::new(status, "the cluster is not redundant", &problems))
}

fn redundancy_problems(status: &Status) -> Result<Vec<String>, CommandFailure> {
    if status.role == MemberRole::Witness {
        return Err(CommandFailure::usage_error(
            "a witness cannot tell whether the cluster is redundant\n  help: run this command on a forwarding node",
        ));
    }
    Ok(match &status.redundancy {
        None => vec![format!("{} is the only node", status.node)],
        Some(redundancy) => redundancy.problems.clone(),
    })
}
