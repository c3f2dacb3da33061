//! Checks and compares policy texts. Supplies the current time for expiry checks, and sorts diagnostics by
//! position in the file.

use similar::{Algorithm, TextDiff};
use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_policy::secrets;
use tidegate_rules::PolicyFile;

/// All diagnostics for a policy, and the parsed policy if none of them is an error.
pub type CheckedPolicy = (Vec<Diagnostic>, Option<PolicyFile>);

/// Checks a policy, including the checks that depend on the current time.
pub fn check_at_current_time(name: &str, text: &str) -> CheckedPolicy {
    into_checked_policy(tidegate_policy::check_at_time(text, name, now_unix_s()))
}

/// Returns the wall-clock time against which the expiry of certificates and revocation lists is checked.
#[expect(clippy::disallowed_methods, reason = "they expire by the clock of the machine")]
pub fn now_unix_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64
}

/// Checks a policy that has already been accepted: the cluster has committed it, or the node starts with it.
/// Unlike [`check_at_current_time`], this skips the expiry checks, and only warns about errors that an earlier release
/// accepted.
pub fn check_committed_policy(name: &str, text: &str) -> CheckedPolicy {
    into_checked_policy(tidegate_policy::check_committed_policy(text, name))
}

/// Like [`check_committed_policy`], for the first start of a node. A zone without `services` and a restriction
/// that hosts escape through NAT64 are errors.
pub fn check_first_policy(name: &str, text: &str) -> CheckedPolicy {
    into_checked_policy(tidegate_policy::check_first_policy(text, name))
}

/// Like [`check_at_current_time`], for a stored policy that is applied again. A zone without `services` and a
/// restriction that hosts escape through NAT64 are only warnings.
pub fn check_stored_policy(name: &str, text: &str) -> CheckedPolicy {
    into_checked_policy(tidegate_policy::check_stored_policy(text, name, now_unix_s()))
}

/// Replaces the `hidden:` placeholders in `text` with the secrets from `active_policy`.
///
/// # Errors
/// Returns a diagnostic for each secret that the active policy does not contain.
pub fn fill_in_secret_placeholders<'t>(
    name: &str,
    text: &'t str,
    active_policy: Option<&str>,
) -> Result<Cow<'t, str>, Vec<Diagnostic>> {
    secrets::restore_secrets(text, name, active_policy)
}

/// Time limit for finding a minimal diff. After that, the remaining lines are shown as replaced.
const MINIMAL_DIFF_TIME_LIMIT: Duration = Duration::from_millis(500);

/// Returns the unified diff of two policies, each given as a name and a text. Returns an empty string if they
/// are equal.
pub fn diff(before_name: &str, before: &str, after_name: &str, after: &str) -> String {
    if before == after {
        return String::new();
    }
    // Patience diff anchors on unique lines such as rule names, so each rule is compared with its own earlier
    // version.
    let algorithm = Algorithm::Patience;
    let text_diff =
        TextDiff::configure().algorithm(algorithm).timeout(MINIMAL_DIFF_TIME_LIMIT).diff_lines(before, after);
    text_diff.unified_diff().header(before_name, after_name).to_string()
}

fn into_checked_policy(report: tidegate_policy::CheckReport) -> CheckedPolicy {
    let mut diagnostics: Vec<Diagnostic> = report.errors.into_iter().chain(report.warnings).collect();
    diagnostics.sort_by_key(|d| (d.line, d.column));
    (diagnostics, report.parsed_policy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_names_sides_or_is_empty() {
        // Fails if equal policies produce a header, or if a side has the wrong name.
        let found = diff("revision 1 in force", "a\n\nb\n", "p.toml", "a\n\nc\n");
        assert_eq!(found, "--- revision 1 in force\n+++ p.toml\n@@ -1,3 +1,3 @@\n a\n \n-b\n+c\n");
        assert_eq!(diff("x", "a", "y", "a"), "");
    }

    /// A certificate that was valid during the year 2000.
    const EXPIRED_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBCDCBr6ADAgECAgEBMAoGCCqGSM49BAMCMA4xDDAKBgNVBAMMA29sZDAeFw0w
MDAxMDEwMDAwMDBaFw0wMTAxMDEwMDAwMDBaMA4xDDAKBgNVBAMMA29sZDBZMBMG
ByqGSM49AgEGCCqGSM49AwEHA0IABBmcNzpkNjbqlrxgjE9rqN3yNOivbzmqd2QR
dxFiyOyveF/qiwtDLdfCfYwWQ1+iz0r8qtRqnDVjpCr1MqkEGv4wCgYIKoZIzj0E
AwIDSAAwRQIhAOUfqgyePLIq1gIkDxI/ryMZqU++TUIrrwJ7nsGtJnxSAiAuRpgX
yVPm8OXj5qCSLkB63x1IQeARCv9ez+n6JRqXcQ==
-----END CERTIFICATE-----";

    #[test]
    fn expired_certificate_causes_warning() {
        // Fails if an expired certificate is accepted without a warning, although clients can no longer
        // connect.
        let text = format!(
            r#"[[zone]]
name = "tunnel"
[[group]]
id = 1
addresses = {{ inside = "10.0.2.1" }}
[[auth_group]]
name = "staff"
pool = "10.9.0.0/24"
full_tunnel = true
[[radius]]
server = "10.0.2.5"
[gateway]
group = 1
certificate = """
{EXPIRED_CERTIFICATE}
""""#
        );
        let (diagnostics, file) = check_at_current_time("p", &text);
        assert!(file.is_some(), "{diagnostics:?}");
        assert!(
            diagnostics.iter().any(|it| it.line == 12 && it.message.contains("has expired")),
            "{diagnostics:?}"
        );
    }
}
