//! Parses `bandwidth` and `bandwidth_per_source` of a `[[limit]]`.

use crate::parse::keys::BANDWIDTH_KEYS;
use crate::reader::{TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use tidegate_rules::{Bandwidth, BitRate};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RateError {
    Malformed,
    MayBeBytes,
    OutOfRange,
}

pub(crate) fn parse_bandwidth(
    limit: &TomlSection<'_>,
    key: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Bandwidth {
    let Some(value) = limit.get(key) else { return Bandwidth::default() };
    let label: String = format!("`{key}` in {}", limit.diagnostic_label);
    let Some(table) = value.get_ref().as_table() else {
        let help: String = format!("write {key} = {{ upload = \"2Mbit/s\", download = \"10Mbit/s\" }}");
        r.error(start_offset(value), format!("{label} is {}, not a table", describe_type(value)), help);
        return Bandwidth::default();
    };
    let section: TomlSection<'_> = TomlSection::open(table, start_offset(value), label, BANDWIDTH_KEYS, r);
    Bandwidth(Bandwidth::DIRECTIONS.map(|direction| parse_direction(&section, direction, r)))
}

fn parse_direction(section: &TomlSection<'_>, key: &str, r: &mut DiagnosticCollector<'_>) -> Option<BitRate> {
    let value = section.get(key)?;
    let (problem, help): (&str, String) =
        match value.get_ref().as_str().ok_or(RateError::Malformed).and_then(parse_bit_rate) {
            Ok(rate) => return Some(rate),
            Err(RateError::Malformed) => (
                "not a rate",
                format!("write a rate such as \"500kbit/s\" or \"1.5Gbit/s\", or omit `{key}` for no limit"),
            ),
            Err(RateError::MayBeBytes) => (
                "which could mean bytes",
                "write the rate in bits, such as \"10Mbit/s\". One megabyte per second is \"8Mbit/s\""
                    .to_owned(),
            ),
            Err(RateError::OutOfRange) => (
                "which is out of range",
                format!("write {} to {}, or omit `{key}` for no limit", BitRate::MIN, BitRate::MAX),
            ),
        };
    let message: String =
        format!("`{key}` of {} is {}, {problem}", section.diagnostic_label, describe_type(value));
    r.error(start_offset(value), message, help);
    None
}

fn parse_bit_rate(text: &str) -> Result<BitRate, RateError> {
    let text: &str = text.trim();
    let suffix: &str = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number: f64 = text[..text.len() - suffix.len()].parse().map_err(|_| RateError::Malformed)?;
    let suffix: &str = suffix.trim_start();
    let (factor, unit): (f64, &str) = match suffix.split_at_checked(1) {
        Some(("k" | "K", unit)) => (1e3, unit),
        Some(("m" | "M", unit)) => (1e6, unit),
        Some(("g" | "G", unit)) => (1e9, unit),
        Some(_) => (1.0, suffix),
        None => return Err(RateError::Malformed),
    };
    let is_bits: bool = match unit.to_ascii_lowercase().as_str() {
        "" | "bit" | "bits" | "bit/s" | "bits/s" => true,
        "bps" => unit == "bps",
        // iptables means bytes by `kb/s` and `mb/s`.
        "b/s" => matches!(suffix, "Mb/s" | "Gb/s"),
        "b" | "ib" | "ib/s" | "byte" | "bytes" | "byte/s" | "bytes/s" => false,
        _ => return Err(RateError::Malformed),
    };
    match BitRate((number * factor).round() as u64) {
        _ if !is_bits => Err(RateError::MayBeBytes),
        rate if (BitRate::MIN..=BitRate::MAX).contains(&rate) => Ok(rate),
        _ => Err(RateError::OutOfRange),
    }
}
