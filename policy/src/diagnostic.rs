//! The common format for problems in a file: a location, a message and a suggested fix.

use crate::location::LineStarts;
use crate::text::TextError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Write as _};
use std::ops::Range;

/// Maximum number of diagnostics printed. The rest are only counted.
const PRINTED_DIAGNOSTICS_MAX: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The file cannot be used.
    Error,
    /// The file can be used, but may not do what was intended.
    Warning,
}

/// An error or warning about a configuration or policy file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Diagnostic {
    pub severity: Severity,
    /// The file name, as given by the operator.
    pub file: String,
    /// The line number, starting at 1.
    pub line: u32,
    /// The column in characters, starting at 1.
    pub column: u32,
    pub message: String,
    /// A suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suggestion: Option<String>,
}

/// Formats as `file:line:column: error: message`, followed by a `  help: suggestion` line if there is a
/// suggestion.
impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.render(None).trim_end())
    }
}

impl Diagnostic {
    /// Creates an error at the start of a byte range of `text`.
    pub fn error(file: &str, text: &str, span: Range<usize>, message: impl Into<String>) -> Self {
        Diagnostic::error_at(file, LineStarts::new(text).line_and_column(span.start), message)
    }

    /// Creates an error at a line and column.
    pub fn error_at(file: &str, (line, column): (u32, u32), message: impl Into<String>) -> Self {
        Diagnostic {
            severity: Severity::Error,
            file: file.to_owned(),
            line,
            column,
            message: message.into(),
            suggestion: None,
        }
    }

    /// Creates an error for a file that could not be read as text.
    pub fn from_text_error(file: &str, error: &TextError) -> Self {
        let suggestion = error.help().map(str::to_owned);
        Diagnostic { suggestion, ..Diagnostic::error_at(file, error.line_and_column(), error.to_string()) }
    }

    #[must_use]
    pub fn with_suggestion(mut self, suggestion: impl Into<String>) -> Self {
        self.suggestion = Some(suggestion.into());
        self
    }

    /// Formats as `file:line:column: error: message`, which editors can jump to. With `text`, also quotes the
    /// source line and marks the column with a caret.
    pub fn render(&self, text: Option<&str>) -> String {
        render([self], text)
    }

    fn render_into(&self, lines: Option<&LineStarts<'_>>, out: &mut String) {
        let severity_label = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        let _ =
            writeln!(out, "{}:{}:{}: {severity_label}: {}", self.file, self.line, self.column, self.message);
        if let Some((excerpt, pad)) =
            lines.and_then(|lines| lines.excerpt_and_marker_padding((self.line, self.column)))
        {
            let number = self.line.to_string();
            let _ = writeln!(out, "  {number} | {excerpt}");
            let _ = writeln!(out, "  {:width$} | {pad}^", "", width = number.len());
        }
        if let Some(suggestion) = &self.suggestion {
            let _ = writeln!(out, "  help: {suggestion}");
        }
    }
}

/// Formats up to `PRINTED_DIAGNOSTICS_MAX` diagnostics, followed by the number omitted. If any are omitted, errors come
/// first.
pub fn render<'d>(diagnostics: impl IntoIterator<Item = &'d Diagnostic>, text: Option<&str>) -> String {
    let lines = text.map(LineStarts::new);
    let mut diagnostics: Vec<_> = diagnostics.into_iter().collect();
    let omitted = diagnostics.len().saturating_sub(PRINTED_DIAGNOSTICS_MAX);
    if omitted > 0 {
        diagnostics.sort_by_key(|d| d.severity);
    }
    let mut out = String::new();
    diagnostics.iter().take(PRINTED_DIAGNOSTICS_MAX).for_each(|d| d.render_into(lines.as_ref(), &mut out));
    if omitted > 0 {
        let _ = writeln!(out, "and {omitted} more");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn render_points_at_the_column() {
        // Fails if `render` omits or misplaces the caret.
        let text = "x = 1\n\tyy = 2\n";
        let d = Diagnostic::error("f.toml", text, 7..9, "unknown key `yy`").with_suggestion("write `y`");
        assert_eq!(
            d.render(Some(text)),
            "f.toml:2:2: error: unknown key `yy`\n  2 | \tyy = 2\n    | \t^\n  help: write `y`\n"
        );
    }

    #[test]
    fn render_limits_diagnostic_count() {
        // Without the limit, checking the wrong file by mistake would flood the terminal.
        let error = Diagnostic::error("f", "x", 0..1, "no");
        let mut all =
            vec![Diagnostic { severity: Severity::Warning, ..error.clone() }; PRINTED_DIAGNOSTICS_MAX + 6];
        all.push(error);
        let shown = render(&all, Some("x"));
        assert!(shown.starts_with("f:1:1: error: no") && shown.ends_with("and 7 more\n"), "{shown}");
        assert_eq!(shown.matches("warning: no").count(), PRINTED_DIAGNOSTICS_MAX - 1);
        assert!(!render(&all[7..], None).contains("more"));
    }
}
