//! Repairs scalar values that are not valid TOML, such as `30m`, `yes`, `0800` and unquoted strings.

use crate::place::clip;
use crate::units::to_key_unit;
use toml::de::DeTable;

/// Keys that take a string, so a number with a unit is repaired by quoting it rather than by converting it.
const TEXTS: [&str; 1] = ["cutoff"];

/// A valid TOML value. If it had to be repaired, `wrong` holds the error message and the help text.
pub(super) struct Scalar {
    pub(super) value: String,
    pub(super) wrong: Option<(String, String)>,
}

/// Interprets unquoted text as a value for `key`, and repairs it if necessary.
pub(super) fn scalar(key: &str, word: &str) -> Scalar {
    if DeTable::parse(&format!("x = {word}")).is_ok() {
        return Scalar { value: word.to_owned(), wrong: None };
    }
    let wrong = |message: String, value: String| {
        let help = format!("write {}", clip(&value));
        Scalar { value, wrong: Some((message, help)) }
    };
    let is = clip(word);
    match word.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" | "enable" | "enabled" => {
            return wrong(format!("`{is}` is not a TOML boolean"), "true".into());
        }
        "no" | "off" | "false" | "disable" | "disabled" => {
            return wrong(format!("`{is}` is not a TOML boolean"), "false".into());
        }
        _ => {}
    }
    if let Some(number) = joined(word) {
        return wrong(format!("`{is}` is not a valid number"), number);
    }
    if let Some((number, unit)) = to_key_unit(key, word).filter(|_| !TEXTS.contains(&key)) {
        let help = format!("{unit}write {number}");
        return Scalar {
            value: number.to_string(),
            wrong: Some((format!("`{is}` is not a valid number"), help)),
        };
    }
    wrong(format!("`{is}` is an unquoted string"), text(word))
}

/// Formats `content` as a quoted TOML string.
pub(crate) fn text(content: &str) -> String {
    toml::Value::String(content.to_owned()).to_string()
}

/// Returns the length of a number with thousands separators, such as `262,144`, at the start of `text`.
/// Returns 0 if there is none.
pub(super) fn grouped(text: &str) -> usize {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let mut length = digits(text);
    if !(1..=3).contains(&length) || text.starts_with('0') {
        return 0;
    }
    let first = length;
    while text[length..].starts_with(',') && digits(&text[length + 1..]) == 3 {
        length += 4;
    }
    if length > first { length } else { 0 }
}

/// Strips digit separators and leading zeros from a number. Returns `None` if `word` is not a number.
fn joined(word: &str) -> Option<String> {
    let digits: String = word.chars().filter(|c| !matches!(c, ',' | ' ' | '\'' | '_')).collect();
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let short = digits.trim_start_matches('0');
    is_number.then(|| if short.is_empty() { "0".to_owned() } else { short.to_owned() })
}
