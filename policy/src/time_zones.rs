//! Advice on the names of time zones.

use jiff::tz::TimeZoneDatabase;

const LIST_HELP: &str =
    "write the name of a nearby city as `timedatectl list-timezones` lists it, such as \"Europe/Berlin\"";

/// Suggests a zone only if `text` names its city exactly, because a similar name is usually hours away.
pub(crate) fn advice_for_unknown_zone(text: &str) -> String {
    // The sign of an offset such as `GMT+1` has the opposite meaning in the database.
    let is_offset: bool = text.contains(|it: char| it.is_ascii_digit());
    let typed: String = letters(text);
    let is_meant = |name: &String| {
        let Some(((region, _), (_, city))) = name.split_once('/').zip(name.rsplit_once('/')) else {
            return false;
        };
        [letters(city), letters(region) + &letters(city), letters(name)].contains(&typed)
    };
    let database: TimeZoneDatabase = TimeZoneDatabase::bundled();
    let mut names = database.available().map(|it| it.to_string());
    let guess: Option<String> = names.find(is_meant).filter(|_| !is_offset);
    guess.map_or_else(|| LIST_HELP.to_owned(), |guess| format!("did you mean \"{guess}\"?"))
}

fn letters(text: &str) -> String {
    text.chars().filter(|it| it.is_alphabetic()).flat_map(char::to_lowercase).collect()
}

/// Returns the problem and the advice for a valid name that does not mean what it seems to.
pub(crate) fn describe_misleading_zone(name: &str) -> Option<(String, String)> {
    let without_daylight_saving = |with: &str, without: &str| {
        let help: String = format!("write \"{with}\", or \"{without}\" for the same offset all year");
        Some(("has no daylight saving".to_owned(), help))
    };
    match name.to_ascii_uppercase().as_str() {
        "EST" => without_daylight_saving("America/New_York", "America/Panama"),
        "MST" => without_daylight_saving("America/Denver", "America/Phoenix"),
        name => {
            let hours: i8 = name.strip_prefix("ETC/GMT")?.parse().ok().filter(|hours| *hours != 0)?;
            Some((format!("means UTC{:+}, with the opposite sign", -hours), LIST_HELP.to_owned()))
        }
    }
}
