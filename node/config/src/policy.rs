//! What is wrong with a policy's text, in the order of the file, and what only a clock can tell of it.

use similar::{Algorithm, TextDiff};
use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_policy::hidden;
use tidegate_rules::PolicyFile;

/// Every finding in a policy's text, and the file if there is no error among them.
pub type CheckedPolicy = (Vec<Diagnostic>, Option<PolicyFile>);

/// Checks a policy's text, and what only a clock can tell of it.
pub fn check(name: &str, text: &str) -> CheckedPolicy {
    sorted(tidegate_policy::check_at(text, name, now_unix_s()))
}

/// The time by which certificates and revocation lists expire.
#[expect(clippy::disallowed_methods, reason = "they expire by the clock of the machine")]
pub fn now_unix_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64
}

/// [`check`] of a policy that was in force already: the cluster has agreed on it, or the node starts with it.
pub fn check_agreed(name: &str, text: &str) -> CheckedPolicy {
    sorted(tidegate_policy::check_agreed(text, name))
}

/// A text from outside with the secrets that were hidden in it, as the policy in force has them.
///
/// # Errors
/// A finding for each that it does not have.
pub fn reveal<'t>(
    name: &str,
    text: &'t str,
    in_force: Option<&str>,
) -> Result<Cow<'t, str>, Vec<Diagnostic>> {
    hidden::reveal(text, name, in_force)
}

/// How long it may take to find the smallest difference. After that what is left counts as replaced.
const DIFF_MAX: Duration = Duration::from_millis(500);

/// What differs between two policies, each with its name, as a unified diff; nothing if they are equal.
pub fn diff((from, before): (&str, &str), (to, after): (&str, &str)) -> String {
    if before == after {
        return String::new();
    }
    // Lines that are there once in both, as names are, hold the rest together: so each rule is compared with itself.
    let by_lines = Algorithm::Patience;
    let found = TextDiff::configure().algorithm(by_lines).timeout(DIFF_MAX).diff_lines(before, after);
    found.unified_diff().header(from, to).to_string()
}

fn sorted(report: tidegate_policy::CheckReport) -> CheckedPolicy {
    let mut found: Vec<Diagnostic> = report.errors.into_iter().chain(report.warnings).collect();
    found.sort_by_key(|d| (d.line, d.column));
    (found, report.file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_names_both_sides_and_equal_ones_have_none() {
        // Red when equal policies have a header, or a side another name.
        let found = diff(("revision 1 in force", "a\n\nb\n"), ("p.toml", "a\n\nc\n"));
        assert_eq!(found, "--- revision 1 in force\n+++ p.toml\n@@ -1,3 +1,3 @@\n a\n \n-b\n+c\n");
        assert_eq!(diff(("x", "a"), ("y", "a")), "");
    }

    /// Of the year 2000.
    const EXPIRED: &str = "-----BEGIN CERTIFICATE-----
MIIBCDCBr6ADAgECAgEBMAoGCCqGSM49BAMCMA4xDDAKBgNVBAMMA29sZDAeFw0w
MDAxMDEwMDAwMDBaFw0wMTAxMDEwMDAwMDBaMA4xDDAKBgNVBAMMA29sZDBZMBMG
ByqGSM49AgEGCCqGSM49AwEHA0IABBmcNzpkNjbqlrxgjE9rqN3yNOivbzmqd2QR
dxFiyOyveF/qiwtDLdfCfYwWQ1+iz0r8qtRqnDVjpCr1MqkEGv4wCgYIKoZIzj0E
AwIDSAAwRQIhAOUfqgyePLIq1gIkDxI/ryMZqU++TUIrrwJ7nsGtJnxSAiAuRpgX
yVPm8OXj5qCSLkB63x1IQeARCv9ez+n6JRqXcQ==
-----END CERTIFICATE-----";

    #[test]
    fn an_expired_certificate_is_seen_before_clients_see_it() {
        // Red when the policy goes into force without a word, and no client comes in any more.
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
{EXPIRED}
""""#
        );
        let (findings, file) = check("p", &text);
        assert!(file.is_some(), "{findings:?}");
        assert!(
            findings.iter().any(|it| it.line == 12 && it.message.contains("has expired")),
            "{findings:?}"
        );
    }
}
