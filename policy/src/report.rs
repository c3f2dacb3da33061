//! Collects the errors and warnings of a check as plain data, for display and for JSON output.

use crate::diagnostic::{Diagnostic, Severity};
use crate::location::LineStarts;
use crate::toml_repair::{RepairedText, SyntaxError};
use std::collections::BTreeSet;
use tidegate_rules::{KeyRequiringClusterFormat, Nat64Prefix};
use toml::de::DeValue;

/// Maximum number of errors kept, and separately of warnings. One further diagnostic states how many were
/// omitted.
pub const DIAGNOSTICS_PER_SEVERITY_MAX: usize = 1000;

#[derive(Debug)]
struct PendingDiagnostic {
    line_and_column: (u32, u32),
    message: String,
    suggestion: Option<String>,
}

/// The diagnostics of one severity, and the number dropped beyond [`DIAGNOSTICS_PER_SEVERITY_MAX`].
#[derive(Debug, Default)]
struct DiagnosticBuffer {
    kept_diagnostics: Vec<PendingDiagnostic>,
    dropped_count: usize,
}

/// Collects diagnostics, located by byte offset, while a file is parsed.
#[derive(Debug)]
pub struct DiagnosticCollector<'a> {
    pub(super) line_starts: LineStarts<'a>,
    file_name: String,
    errors: DiagnosticBuffer,
    warnings: DiagnosticBuffer,
    /// The remaining budget of name comparisons for suggestions. See [`super::suggest`].
    pub(super) suggestion_comparisons_left: u32,
    /// The key that requires the newest cluster format, or `None` if the previous release accepts the file.
    pub(super) key_requiring_newest_format: Option<KeyRequiringClusterFormat>,
    /// False if part of the file was skipped because of syntax errors. Nothing is then reported as missing.
    pub(super) is_fully_parsed: bool,
    /// True if the cluster has already committed this policy text.
    pub(super) is_policy_committed: bool,
    /// The current time, if the caller supplied it. Expiry checks are skipped without it.
    pub(super) now_unix_s: Option<i64>,
    /// The policy's NAT64 prefixes. No other key may have an address inside them.
    pub(super) nat64_prefixes: BTreeSet<Nat64Prefix>,
    /// Top-level keys that were found inside a table.
    pub(super) misplaced_keys: Vec<String>,
    /// Returns true if the key and value would be valid at the top level, above the first table. The default
    /// always returns false; the parser of the node configuration replaces it.
    pub is_valid_at_top_level: fn(&str, &DeValue<'_>) -> bool,
}

impl<'a> DiagnosticCollector<'a> {
    pub fn new(text: &'a str, file_name: &str) -> Self {
        DiagnosticCollector {
            line_starts: LineStarts::new(text),
            file_name: file_name.into(),
            errors: DiagnosticBuffer::default(),
            warnings: DiagnosticBuffer::default(),
            suggestion_comparisons_left: super::suggest::NAME_COMPARISONS_PER_CHECK_MAX,
            key_requiring_newest_format: None,
            is_fully_parsed: true,
            is_policy_committed: false,
            now_unix_s: None,
            nat64_prefixes: BTreeSet::new(),
            misplaced_keys: Vec::new(),
            is_valid_at_top_level: |_, _| false,
        }
    }

    /// Creates a reporter for a repaired file, preloaded with the file's TOML syntax errors.
    pub fn from_repaired_text(repaired: &'a RepairedText, file_name: &str) -> Self {
        let mut r = DiagnosticCollector::new(&repaired.text, file_name);
        for SyntaxError { line_and_column, message, help } in &repaired.errors {
            r.errors.push(|| *line_and_column, message.clone(), help.clone());
        }
        r.errors.dropped_count += repaired.omitted_error_count;
        r.is_fully_parsed = repaired.is_fully_parsed;
        r
    }

    /// Reports an error at byte offset `offset`. Any error causes the file to be rejected.
    pub fn error(&mut self, offset: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        self.errors.push(|| self.line_starts.line_and_column(offset), message.into(), help.into());
    }

    /// Reports an error about something missing from the file, unless part of the file was skipped.
    pub fn report_missing_if_fully_parsed(
        &mut self,
        offset: usize,
        message: impl Into<String>,
        help: impl Into<Option<String>>,
    ) {
        if self.is_fully_parsed {
            self.error(offset, message, help);
        }
    }

    /// Reports an error for something that earlier releases accepted. For an already committed policy, this
    /// is only a warning, because a node that rejected the policy would deny all traffic.
    pub(super) fn error_unless_committed(
        &mut self,
        offset: usize,
        message: impl Into<String>,
        help: impl Into<Option<String>>,
    ) {
        if self.is_policy_committed {
            self.warn(offset, message, help)
        } else {
            self.error(offset, message, help)
        }
    }

    /// Reports a warning at byte offset `offset`.
    pub(super) fn warn(
        &mut self,
        offset: usize,
        message: impl Into<String>,
        help: impl Into<Option<String>>,
    ) {
        self.warnings.push(|| self.line_starts.line_and_column(offset), message.into(), help.into());
    }

    /// If the warning limit has been reached, counts one more dropped warning and returns true. The caller
    /// can then skip formatting the message.
    pub(super) fn count_warning_if_over_limit(&mut self) -> bool {
        let is_full = self.warnings.kept_diagnostics.len() >= DIAGNOSTICS_PER_SEVERITY_MAX;
        self.warnings.dropped_count += usize::from(is_full);
        is_full
    }

    /// Records that the key or value at byte offset `at` needs at least this cluster format.
    pub(crate) fn require_cluster_format(
        &mut self,
        min_cluster_format: u16,
        at: usize,
        name: impl FnOnce() -> String,
    ) {
        if self
            .key_requiring_newest_format
            .as_ref()
            .is_none_or(|newest| newest.min_cluster_format < min_cluster_format)
        {
            let line = self.line_starts.line_and_column(at).0;
            self.key_requiring_newest_format =
                Some(KeyRequiringClusterFormat { min_cluster_format, name: name(), line });
        }
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.errors.kept_diagnostics.is_empty()
    }

    /// Returns the errors and the warnings, each sorted by source position.
    pub fn into_errors_and_warnings(self) -> (Vec<Diagnostic>, Vec<Diagnostic>) {
        let DiagnosticCollector { file_name, errors, warnings, .. } = self;
        (
            errors.into_diagnostics(&file_name, Severity::Error),
            warnings.into_diagnostics(&file_name, Severity::Warning),
        )
    }
}

impl DiagnosticBuffer {
    fn push(&mut self, position: impl FnOnce() -> (u32, u32), message: String, suggestion: Option<String>) {
        if self.kept_diagnostics.len() < DIAGNOSTICS_PER_SEVERITY_MAX {
            let line_and_column = position();
            self.kept_diagnostics.push(PendingDiagnostic { line_and_column, message, suggestion });
        } else {
            self.dropped_count += 1;
        }
    }

    fn into_diagnostics(mut self, file_name: &str, severity: Severity) -> Vec<Diagnostic> {
        let severity_label = if severity == Severity::Error { "errors" } else { "warnings" };
        self.kept_diagnostics.sort_by_key(|f| f.line_and_column);
        if self.dropped_count > 0 {
            let line_and_column = self.kept_diagnostics.last().map_or((1, 1), |f| f.line_and_column);
            let message = format!("{} more {severity_label} are not shown", self.dropped_count);
            self.kept_diagnostics.push(PendingDiagnostic { line_and_column, message, suggestion: None });
        }
        self.kept_diagnostics
            .into_iter()
            .map(|PendingDiagnostic { line_and_column: (line, column), message, suggestion }| Diagnostic {
                file: file_name.to_owned(),
                line,
                column,
                severity,
                message,
                suggestion,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if diagnostics accumulate without limit, or if the excess is dropped silently.
    #[test]
    fn excess_diagnostics_are_counted() {
        let mut r = DiagnosticCollector::new("x", "f");
        (0..DIAGNOSTICS_PER_SEVERITY_MAX + 5).for_each(|_| r.error(0, "e", None));
        let (errors, warnings) = r.into_errors_and_warnings();
        assert_eq!(errors.len(), DIAGNOSTICS_PER_SEVERITY_MAX + 1);
        assert_eq!(errors[DIAGNOSTICS_PER_SEVERITY_MAX].message, "5 more errors are not shown");
        assert!(warnings.is_empty());
    }

    #[test]
    fn display_uses_file_line_column_format() {
        let mut r = DiagnosticCollector::new("a\nbc", "p.toml");
        r.error(3, "no", "yes".to_string());
        assert_eq!(r.into_errors_and_warnings().0[0].to_string(), "p.toml:2:2: error: no\n  help: yes");
    }
}
