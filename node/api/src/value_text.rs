//! Formats and parses values for people. Most functions append to a buffer, because a listing can have a million rows.

// Writing to a `String` cannot fail, so the results of `write!` are ignored.
use std::fmt::{Display, Write};
use std::time::Duration;

/// Parses a number of seconds, or a duration such as `30s`, `5m` or `1d 12h`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    text.parse().map(Duration::from_secs).or_else(|_| humantime::parse_duration(text)).ok()
}

/// Formats a measured time as `3.2 ms`, `104 ms`, `2.41 s` or `1m02s`.
pub fn format_duration_ms(ms: f64) -> String {
    match ms {
        _ if ms < 9.95 && ms.fract() != 0.0 => format!("{ms:.1} ms"),
        _ if ms < 999.5 => format!("{ms:.0} ms"),
        _ if ms < 9_995.0 => format!("{:.2} s", ms / 1000.0),
        _ if ms < 60_000.0 => format!("{:.1} s", ms / 1000.0),
        _ => {
            let mut text = String::new();
            push_duration(&mut text, Some(ms / 1000.0));
            text
        }
    }
}

/// Appends seconds as `4.2s`, `29m58s` or `31d23h`, and `None` as `never`.
pub fn push_duration(out: &mut String, seconds: Option<f64>) {
    let Some(seconds) = seconds else { return out.push_str("never") };
    let whole_seconds = seconds.max(0.0) as u64;
    _ = match whole_seconds {
        0..60 => write!(out, "{:.1}s", seconds.max(0.0)),
        60..3600 => write!(out, "{}m{:02}s", whole_seconds / 60, whole_seconds % 60),
        3600..86_400 => write!(out, "{}h{:02}m", whole_seconds / 3600, whole_seconds % 3600 / 60),
        _ => write!(out, "{}d{:02}h", whole_seconds / 86_400, whole_seconds % 86_400 / 3600),
    };
}

/// Appends an address and optional port. An IPv6 address is put in brackets if there is a port.
pub fn push_endpoint(out: &mut String, address: &dyn Display, port: Option<u16>) {
    let start = out.len();
    _ = write!(out, "{address}");
    let Some(port) = port else { return };
    if out[start..].contains(':') {
        out.insert(start, '[');
        out.push(']');
    }
    _ = write!(out, ":{port}");
}

/// Appends a byte count in binary units, such as `1.5 KiB`.
pub fn push_bytes(out: &mut String, n: u64) {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = n as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    _ = if unit == 0 { write!(out, "{n} B") } else { write!(out, "{value:.1} {}", UNITS[unit]) };
}
