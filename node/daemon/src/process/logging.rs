//! Logs go to stderr, as readable lines or as JSON.

use crate::telemetry::log_queue::LogQueue;
use std::sync::atomic::{AtomicBool, Ordering};
use tidegate_api::markup::escape_message;
use tidegate_config::{LogFormat, LogLevel};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{Targets, dynamic_filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, layer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Set once the daemon has shut down and only library tasks remain.
static HAS_SHUT_DOWN: AtomicBool = AtomicBool::new(false);

/// Suppresses all further log messages from libraries.
pub(crate) fn silence_library_logs() {
    HAS_SHUT_DOWN.store(true, Ordering::Relaxed);
}

/// Formats the message and fields of a text log entry as one line of visible characters, so that text from a
/// client or another program can neither forge an entry nor control the reader's terminal.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_message(text.trim_end()))
    }
}

/// Starts logging for the process. Later calls have no effect.
pub(crate) fn init(level: LogLevel, format: LogFormat) {
    let level = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    // Log only warnings and errors from libraries. The netlink crates are limited to errors, because they
    // warn about unknown attributes in every message. The `tidegate` prefix matches all our crates.
    let filter = Targets::new()
        .with_default(LevelFilter::WARN)
        .with_target("tidegate", level)
        .with_target("netlink_packet_route", LevelFilter::ERROR)
        .with_target("netlink_proto", LevelFilter::ERROR);
    // Library tasks log errors when they are cancelled at process exit.
    let shutdown_filter = dynamic_filter_fn(|metadata, _| {
        metadata.target().starts_with("tidegate") || !HAS_SHUT_DOWN.load(Ordering::Relaxed)
    });
    let registry = tracing_subscriber::registry().with(filter).with(shutdown_filter);
    // By default, formatting errors are printed to stderr, which panics if stderr is closed.
    let layer = layer().with_writer(LogQueue::to_stderr()).log_internal_errors(false);
    let result = match format {
        LogFormat::Text => registry.with(layer.with_ansi(false).fmt_fields(EscapedFields)).try_init(),
        LogFormat::Json => registry.with(layer.json().flatten_event(true)).try_init(),
    };
    // This fails only if logging is already initialised, as happens in tests.
    drop(result);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_log_entries_stay_on_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let layer = layer().with_writer(file.reopen().unwrap()).without_time().with_ansi(false);
        let subscriber = tracing_subscriber::registry().with(layer.fmt_fields(EscapedFields));
        tracing::subscriber::with_default(subscriber, || {
            tracing::error!(target: "t", device = %"Büro\u{202e}", "one\ntwo");
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(log, "ERROR t: one\\ntwo device=Büro\\u{202e}\n");
    }
}
