//! Implements `node check`, which checks `node.toml` without a daemon.

use super::OutputFormat;
use super::output::print_as_json_or_text;
use serde::Serialize;
use std::path::Path;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::format_count;
use tidegate_config::startup::StartupPrediction;
use tidegate_config::{Config, ConfigError};
use tidegate_policy::diagnostic::{Diagnostic, render};

/// The result, as printed by `-o json`.
#[derive(Serialize)]
struct NodeCheckOutput {
    file: String,
    #[serde(rename = "ok")]
    is_valid: bool,
    /// The total number of `diagnostics` and `startup_errors`.
    errors: usize,
    /// Errors in the file itself.
    diagnostics: Vec<Diagnostic>,
    /// The reasons why the daemon would not start on this machine although the file is valid.
    startup_errors: Vec<String>,
    /// The reasons why the daemon would start without the text of its policy file.
    startup_warnings: Vec<String>,
}

pub(super) fn run(
    file: &Path,
    predict_startup: fn(&Config) -> StartupPrediction,
    output: OutputFormat,
) -> CommandResult {
    let (diagnostics, text, startup): (Vec<Diagnostic>, String, StartupPrediction) =
        match tidegate_config::load(file) {
            Ok(config) => (Vec::new(), String::new(), predict_startup(&config)),
            Err(ConfigError::Invalid { diagnostics, text }) => {
                (diagnostics, text, StartupPrediction::default())
            }
            Err(error @ ConfigError::Read { .. }) => {
                return Err(CommandFailure::usage_error(error.to_string()));
            }
        };
    let errors: usize = diagnostics.len() + startup.errors.len();
    let result: NodeCheckOutput = NodeCheckOutput {
        file: file.display().to_string(),
        is_valid: errors == 0,
        errors,
        diagnostics,
        startup_errors: startup.errors,
        startup_warnings: startup.warnings,
    };
    print_as_json_or_text(output, &result, |result| {
        let mut report: String = render(&result.diagnostics, Some(&text));
        report.extend(result.startup_errors.iter().map(|error| format!("{error}\n")));
        report.extend(result.startup_warnings.iter().map(|warning| format!("warning: {warning}\n")));
        let verdict: &str = if result.is_valid { "ok" } else { "invalid" };
        report.push_str(&format!("{}: {verdict} ({})\n", result.file, format_count(errors as u64, "error")));
        report
    })?;
    Ok(if result.is_valid { Exit::Ok } else { Exit::Usage })
}
