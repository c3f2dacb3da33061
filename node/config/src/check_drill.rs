//! Validates `[drill]`.

use super::DRILL_WORDS;
use tidegate_policy::reader::{Section, TableKeys};
use tidegate_policy::report::Reporter;

/// The only drill action that is allowed if `drill.allow` is not set, because a switchover loses no packets.
const ALLOWED: &str = "switchover";

const DRILL: TableKeys = TableKeys::new(&["allow"]);

pub(super) fn drill(root: &Section<'_>, r: &mut Reporter<'_>) -> Vec<&'static str> {
    let section = root.section("drill", "drill", DRILL, r);
    let Some((section, (_, words))) = section.and_then(|it| it.list("allow", r).map(|words| (it, words)))
    else {
        return vec![ALLOWED];
    };
    let known = DRILL_WORDS.map(|word| (word, word));
    let mut allowed = Vec::new();
    for word in words {
        if let Some(word) = section.known_word(word, "allow", &known, r)
            && !allowed.contains(&word)
        {
            allowed.push(word);
        }
    }
    allowed
}
