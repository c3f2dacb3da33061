//! Reads and decodes the text of a configuration, and formats the errors that refer to it.

use std::path::Path;
use tidegate_api::exit::CommandFailure;
use tidegate_policy::{FILE_BYTES_MAX, text};

/// Directories of administrative programs, which may be missing from a non-root user's `PATH`.
pub(super) const SBIN_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];

/// A configuration to import, read from a file or from a program's output.
pub(super) struct ImportSource {
    pub(super) name: String,
    pub(super) text: String,
    /// A note on how the text's encoding was converted.
    pub(super) encoding_note: Option<String>,
}

pub(super) fn read_source_file(file: &Path) -> Result<ImportSource, CommandFailure> {
    let name = file.display().to_string();
    let opened = std::fs::File::open(file).map_err(|e| {
        CommandFailure::usage_error(format!(
            "cannot read {name}: {e}\n  help: specify a text file that contains the configuration"
        ))
    })?;
    decode_source(name, opened)
}

pub(super) fn decode_source(name: String, bytes: impl std::io::Read) -> Result<ImportSource, CommandFailure> {
    let (text, encoding_note) = text::read_with_size_limit(bytes, FILE_BYTES_MAX)
        .and_then(text::decode_export)
        .map_err(|e| import_failure(&name, 0, &e.to_string(), e.help()))?;
    Ok(ImportSource { name, text, encoding_note })
}

pub(super) fn import_failure(name: &str, line: u32, reason: &str, help: Option<&str>) -> CommandFailure {
    let location = if line > 0 { format!("{name}:{line}") } else { name.to_owned() };
    let help = help.map(|help| format!("\n  help: {help}")).unwrap_or_default();
    CommandFailure::usage_error(format!("{location}: {reason}; nothing was imported{help}"))
}
