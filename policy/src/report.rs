//! What a check found: plain data, for people and for JSON.

use crate::diagnostic::{Diagnostic, Severity};
use crate::place::LineStarts;
use crate::toml_repair::{Mended, Mistake};
use tidegate_rules::NewerKey;
use toml::de::DeValue;

/// So many errors, and as many warnings, are kept; one more line then says how many were not.
pub const DIAGNOSTICS_MAX: usize = 1000;

#[derive(Debug)]
struct Finding {
    position: (u32, u32),
    message: String,
    suggestion: Option<String>,
}

/// Findings of one severity, up to the bound.
#[derive(Debug, Default)]
struct Findings {
    kept: Vec<Finding>,
    dropped: usize,
}

/// Collects findings by byte offset while a file is read.
#[derive(Debug)]
pub struct Reporter<'a> {
    pub(super) lines: LineStarts<'a>,
    file: String,
    errors: Findings,
    warnings: Findings,
    /// How many more names may be compared for suggestions; see [`super::suggest`].
    pub(super) comparisons_left: u32,
    /// The key that came last of all that the file has, if any came after format 0.
    pub(super) newest_key: Option<NewerKey>,
    /// Whether all of the file is looked at: only then can something be called missing.
    pub(super) is_whole: bool,
    /// Whether a cluster has agreed on this text already.
    pub(super) is_agreed: bool,
    /// The time, where the caller knows it: only then can something be called expired.
    pub(super) now_unix_s: Option<i64>,
    /// Keys of the file that stand in one of its tables.
    pub(super) misplaced: Vec<String>,
    /// Whether that key and value would be right above the first table.
    pub is_of_root: fn(&str, &DeValue<'_>) -> bool,
}

impl<'a> Reporter<'a> {
    /// Nothing is found in that text yet.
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

    /// For a file that was no TOML: its mistakes, and then what is found in the rest.
    pub fn of_mended(mended: &'a Mended, file: &str) -> Self {
        let mut r = Reporter::new(&mended.text, file);
        for Mistake { position, message, help } in &mended.mistakes {
            r.errors.push(|| *position, message.clone(), help.clone());
        }
        r.errors.dropped += mended.more;
        r.is_whole = mended.is_whole;
        r
    }

    /// The file is refused for this.
    pub fn error(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        self.errors.push(|| self.lines.position(at), message.into(), help.into());
    }

    /// The file is refused because this is not in it.
    pub fn missing(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        if self.is_whole {
            self.error(at, message, help);
        }
    }

    /// The file is refused for this, which earlier releases took. Of a text that is in force already it is a warning: a
    /// node that refuses it would deny everything.
    pub(super) fn error_if_new(
        &mut self,
        at: usize,
        message: impl Into<String>,
        help: impl Into<Option<String>>,
    ) {
        if self.is_agreed { self.warn(at, message, help) } else { self.error(at, message, help) }
    }

    /// The operator should know this.
    pub(super) fn warn(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        self.warnings.push(|| self.lines.position(at), message.into(), help.into());
    }

    /// Counts a warning that need not be worded, when as many as are kept are there. Says whether.
    pub(super) fn warn_unworded(&mut self) -> bool {
        let full = self.warnings.kept.len() >= DIAGNOSTICS_MAX;
        self.warnings.dropped += usize::from(full);
        full
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.errors.kept.is_empty()
    }

    /// Errors and warnings, each in the order of the file.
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

    /// Goes red when findings are kept without a bound, or vanish without a word.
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
