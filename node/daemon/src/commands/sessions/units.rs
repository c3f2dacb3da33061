//! Parses durations, counts and sizes in filter options.

use crate::commands::error::ApiError;

/// Byte units with their multipliers, both decimal and binary.
const BYTE_UNITS: [(&str, u64); 9] = [
    ("b", 1),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
    ("tib", 1 << 40),
];

/// Parses a duration and returns it in milliseconds. Accepts plain seconds, or values such as `30s`, `5m`,
/// `2h` and `1d 12h`.
pub(crate) fn parse_duration_ms(flag: &str, text: &str) -> Result<u64, ApiError> {
    tidegate_api::value_text::parse_duration(text).and_then(|it| it.as_millis().try_into().ok()).ok_or_else(
        || {
            ApiError::usage(format!(
                "--{flag} {text}: invalid duration\n  \
             help: give a number of seconds, or a duration such as 30s, 5m, 2h or 1d"
            ))
        },
    )
}

pub(crate) fn parse_count(flag: &str, text: &str) -> Result<u64, ApiError> {
    text.trim().parse().map_err(|_| {
        ApiError::usage(format!("--{flag} {text}: invalid number\n  help: give a whole number, such as 1000"))
    })
}

/// Parses a byte count: a plain number, or a size such as `10kB` (powers of 1000) or `10KiB` (powers of
/// 1024).
pub(crate) fn parse_bytes(flag: &str, text: &str) -> Result<u64, ApiError> {
    let text = text.trim();
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let unit = unit.trim().to_ascii_lowercase();
    let factor = if unit.is_empty() {
        Some(1)
    } else {
        BYTE_UNITS.iter().find(|(name, _)| *name == unit).map(|(_, f)| *f)
    };
    let value = number.parse::<u64>().ok().zip(factor).and_then(|(n, f)| n.checked_mul(f));
    value.ok_or_else(|| {
        ApiError::usage(format!(
            "--{flag} {text}: invalid byte count\n  \
             help: give a size such as 1500, 10kB or 5MiB; the units are B, kB, MB, GB, TB (powers of \
             1000) and KiB, MiB, GiB, TiB (powers of 1024)"
        ))
    })
}
