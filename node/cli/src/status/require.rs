//! Implements `status --require`. It uses only what the daemons of earlier releases report too.

use crate::args::status::Requirement;
use std::time::{Duration, Instant};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::{MemberRole, Status, request};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a daemon that has accepted the connection counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's status, and a message if the requirement is not met.
type CheckResult = Result<(Status, Option<String>), CommandFailure>;

/// Repeats the check until the requirement is met or `wait` has passed.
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
        let may_improve: bool =
            matches!(result, Ok((_, Some(_))) | Err(CommandFailure { exit_code: Exit::Unreachable, .. }));
        if !may_improve || started_at.elapsed() >= wait {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn check(client: &ControlClient, requirement: Requirement) -> CheckResult {
    let (summary, problems, status): (&str, Vec<String>, Status) = match requirement {
        Requirement::Ready => (
            "this node is not ready",
            client.readiness_probe().await?.problems,
            client.get(request::Status).await?,
        ),
        Requirement::Redundant => {
            let status: Status = client.get(request::Status).await?;
            ("the cluster is not redundant", redundancy_problems(&status)?, status)
        }
    };
    Ok((status, (!problems.is_empty()).then(|| format!("{summary}:\n  {}", problems.join("\n  ")))))
}

fn redundancy_problems(status: &Status) -> Result<Vec<String>, CommandFailure> {
    if status.role == MemberRole::Witness {
        return Err(CommandFailure::usage_error(
            "a witness cannot tell whether the cluster is redundant\n  help: run this command on a forwarding node",
        ));
    }
    Ok(match &status.redundancy {
        None => vec![format!("{} is the only node", status.node)],
        // Release 0.5.0 reports redundancy although a replication link is down.
        Some(redundancy) if redundancy.is_redundant => {
            let unlinked =
                status.sync.iter().flat_map(|it| &it.peers).filter(|peer| peer.alive && !peer.connected);
            unlinked.map(|peer| format!("sessions are not being replicated to {}", peer.node)).collect()
        }
        Some(redundancy) => redundancy.problems.clone(),
    })
}
