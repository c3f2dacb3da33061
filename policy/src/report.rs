//! Collects the errors and warnings of a check as plain data, for display and for JSON output.

use crate::diagnostic::{Diagnostic, Severity};
use crate::place::LineStarts;
use crate::toml_repair::{Mended, Mistake};
use tidegate_rules::NewerKey;
use toml::de::DeValue;

/// Maximum number of errors kept, and separately of warnings. One further diagnostic states how many were
/// omitted.
pub const DIAGNOSTICS_MAX: usize = 1000;

#[derive(Debug)]
struct Finding {
    position: (u32, u32),
    message: String,
    suggestion: Option<String>,
}

/// The diagnostics of one severity, and the number dropped beyond [`DIAGNOSTICS_MAX`].
#[derive(Debug, Default)]
struct Findings {
    kept: Vec<Finding>,
    dropped: usize,
}

/// Collects diagnostics, located by byte offset, while a file is parsed.
#[derive(Debug)]
pub struct Reporter<'a> {
    pub(super) lines: LineStarts<'a>,
    file: String,
    errors: Findings,
    warnings: Findings,
    /// The remaining budget of name comparisons for suggestions. See [`super::suggest`].
    pub(super) comparisons_left: u32,
    /// The key that requires the newest cluster format, or `None` if format 0 is enough.
    pub(super) newest_key: Option<NewerKey>,
    /// False if part of the file was skipped because of syntax errors. Nothing is then reported as missing.
    pub(super) is_whole: bool,
    /// True if the cluster has already committed this policy text.
    pub(super) is_agreed: bool,
    /// The current time, if the caller supplied it. Expiry checks are skipped without it.
    pub(super) now_unix_s: Option<i64>,
    /// Top-level keys that were found inside a table.
    pub(super) misplaced: Vec<String>,
    /// Returns true if the key and value would be valid at the top level, above the first table. The default
    /// always returns false; the parser of the node configuration replaces it.
    pub is_of_root: fn(&str, &DeValue<'_>) -> bool,
}

impl<'a> Reporter<'a> {
    pub fn new(text: &'a str, file: &str) -> Self {
        Reporter {
            lines: LineStarts::new(text),
            file: file.into(),
            errors: Findings::default(),
            warnings: Findings::default(),
            comparisons_left: super::suggest::COMPARISONS_MAX,
            newest_key: None,
            is_whole: true,
            is_agreed: false,
            now_unix_s: None,
            misplaced: Vec::new(),
            is_of_root: |_, _| false,
        }
    }

    /// Creates a reporter for a repaired file, preloaded with the file's TOML syntax errors.
    pub fn of_mended(mended: &'a Mended, file: &str) -> Self {
        let mut r = Reporter::new(&mended.text, file);
        for Mistake { position, message, help } in &mended.mistakes {
            r.errors.push(|| *position, message.clone(), help.clone());
        }
        r.errors.dropped += mended.more;
        r.is_whole = mended.is_whole;
        r
    }

    /// Reports an error at byte offset `at`. Any error causes the file to be rejected.
    pub fn error(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        self.errors.push(|| self.lines.position(at), message.into(), help.into());
    }

    /// Reports an error about something missing from the file, unless part of the file was skipped.
    pub fn missing(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        if self.is_whole {
            self.error(at, message, help);
        }
    }

    /// Reports an error for something that earlier releases accepted. For an already committed policy, this
    /// is only a warning, because a node that rejected the policy would deny all traffic.
    pub(super) fn error_if_new(
        &mut self,
        at: usize,
        message: impl Into<String>,
        help: impl Into<Option<String>>,
    ) {
        if self.is_agreed { self.warn(at, message, help) } else { self.error(at, message, help) }
    }

    /// Reports a warning at byte offset `at`.
    pub(super) fn warn(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        self.warnings.push(|| self.lines.position(at), message.into(), help.into());
    }

    /// If the warning limit has been reached, counts one more dropped warning and returns true. The caller
    /// can then skip formatting the message.
    pub(super) fn warn_unworded(&mut self) -> bool {
        let full = self.warnings.kept.len() >= DIAGNOSTICS_MAX;
        self.warnings.dropped += usize::from(full);
        full
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.errors.kept.is_empty()
    }

    /// Returns the errors and the warnings, each sorted by source position.
    pub fn finish(self) -> (Vec<Diagnostic>, Vec<Diagnostic>) {
        let Reporter { file, errors, warnings, .. } = self;
        (errors.list(&file, Severity::Error), warnings.list(&file, Severity::Warning))
    }
}

impl Findings {
    fn push(&mut self, position: impl FnOnce() -> (u32, u32), message: String, suggestion: Option<String>) {
        if self.kept.len() < DIAGNOSTICS_MAX {
            let position = position();
            self.kept.push(Finding { position, message, suggestion });
        } else {
            self.dropped += 1;
        }
    }

    fn list(mut self, file: &str, severity: Severity) -> Vec<Diagnostic> {
        let word = if severity == Severity::Error { "errors" } else { "warnings" };
        self.kept.sort_by_key(|f| f.position);
        if self.dropped > 0 {
            let position = self.kept.last().map_or((1, 1), |f| f.position);
            let message = format!("{} more {word} are not shown", self.dropped);
            self.kept.push(Finding { position, message, suggestion: None });
        }
        self.kept
            .into_iter()
            .map(|Finding { position: (line, column), message, suggestion }| Diagnostic {
                file: file.to_owned(),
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
    fn findings_beyond_the_bound_are_counted() {
        let mut r = Reporter::new("x", "f");
        (0..DIAGNOSTICS_MAX + 5).for_each(|_| r.error(0, "e", None));
        let (errors, warnings) = r.finish();
        assert_eq!(errors.len(), DIAGNOSTICS_MAX + 1);
        assert_eq!(errors[DIAGNOSTICS_MAX].message, "5 more errors are not shown");
        assert!(warnings.is_empty());
    }

    #[test]
    fn display_is_what_editors_parse() {
        let mut r = Reporter::new("a\nbc", "p.toml");
        r.error(3, "no", "yes".to_string());
        assert_eq!(r.finish().0[0].to_string(), "p.toml:2:2: error: no\n  help: yes");
    }
}
