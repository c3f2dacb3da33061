//! Recognises a cluster that is too old for a rolling upgrade to this release.
//!
//! Installing the package leaves the daemon running, so `status --require redundant` may query a daemon of any release.
//! The types here therefore hold only what the check needs from `/v1/status`.

use serde::Deserialize;
use serde_json::Value;
use tidegate_sync::format::Format;

/// The first release that supports [`Format::PREVIOUS`].
const PREVIOUS_RELEASE: &str = "0.10.0";
const _: () = assert!(Format::PREVIOUS.0 == 12, "update PREVIOUS_RELEASE");

#[derive(Deserialize)]
struct Cluster {
    /// Release 0.1.0 omits the format, which is 0.
    #[serde(default)]
    format: Format,
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    node: String,
    version: Option<String>,
    /// The newest format that the member supports, if the daemon knows it.
    format: Option<Format>,
}

/// The finding for a cluster whose format is below [`Format::PREVIOUS`].
pub(super) struct OldCluster {
    pub(super) message: String,
    /// True if every member supports a newer format, so that the leader will raise it without the operator.
    pub(super) is_about_to_rise: bool,
}

/// Examines the response of `/v1/status`. Returns `None` for a standalone node, and if the format is new enough.
pub(super) fn detect(status: &Value) -> Result<Option<OldCluster>, serde_json::Error> {
    let cluster = Option::<Cluster>::deserialize(&status["cluster"])?;
    let Some(Cluster { format, members }) = cluster.filter(|it| it.format < Format::PREVIOUS) else {
        return Ok(None);
    };
    let obstacles: Vec<String> = members.iter().filter_map(describe_obstacle).collect();
    let details = match obstacles.is_empty() {
        true => "all members support it, but the leader has not raised the format yet\n  \
                 help: wait, or look for a member that is down with `tidegate cluster status`"
            .to_owned(),
        false => format!(
            "{}\n  help: upgrade these members to {PREVIOUS_RELEASE} first, or stop all members and upgrade them \
             together\n  help: if a member is down, start it; if it is gone for good, run `tidegate cluster remove NAME`",
            obstacles.join("\n  ")
        ),
    };
    let message = format!(
        "the cluster uses format {format}, but a rolling upgrade to {} needs format {}:\n  {details}",
        env!("CARGO_PKG_VERSION"),
        Format::PREVIOUS
    );
    Ok(Some(OldCluster { message, is_about_to_rise: obstacles.is_empty() }))
}

/// Returns why a member keeps the format from rising, or `None` if it does not.
fn describe_obstacle(Member { node, version, format }: &Member) -> Option<String> {
    match (format, version) {
        (Some(format), _) if *format >= Format::PREVIOUS => None,
        (Some(format), Some(version)) => Some(format!("{node} runs {version} (format {format})")),
        (Some(format), None) => {
            Some(format!("{node} runs a release before {PREVIOUS_RELEASE} (format {format})"))
        }
        (None, Some(version)) => Some(format!("{node} runs {version}, and has not reported its format")),
        (None, None) => Some(format!("{node} has not reported its release")),
    }
}

#[cfg(test)]
mod tests;
