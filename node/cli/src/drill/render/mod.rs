//! Renders drill reports as terminal text, Markdown, JUnit XML and HTML.
//!
//! No function prints anything. Names come from packets, peers and operators, so every format treats them as
//! plain text: invisible characters and terminal controls are shown as escapes (`\u{202e}`), and the format's
//! special characters are escaped.
//!
//! | Item | Limit | Beyond the limit |
//! |---|---|---|
//! | Timeline steps | 500 | Omitted, with a note |
//! | Checks, reasons why sessions ended | 100 each | Omitted, with a note |
//! | Flows | 100 (Markdown: 10, terminal: 5) | Omitted, with a note |
//! | Characters in a name or sentence | 2000 | Truncated |

mod html;
mod junit;
mod markdown;
mod terminal;
#[cfg(test)]
mod tests;
mod text;
mod timeline_chart;

pub use html::html_report;
pub use junit::junit_report;
pub use markdown::markdown_report;
pub use terminal::{format_drill_list, format_plan, progress_line, report_after_plan, terminal_report};
