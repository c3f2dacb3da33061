//! Validates `[drill]`.

use crate::DRILL_ACTIONS;
use crate::keys::DRILL_KEYS;
use tidegate_policy::reader::TomlSection;
use tidegate_policy::report::DiagnosticCollector;

/// The only drill action that is allowed if `drill.allow` is not set, because a switchover loses no packets.
const DEFAULT_ALLOWED_DRILL_ACTION: &str = "switchover";

pub(crate) fn parse_drill(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<&'static str> {
    let section = root.open_subsection("drill", "drill", DRILL_KEYS, r);
    let Some((section, (_, actions))) =
        section.and_then(|it| it.strings_allow_empty("allow", r).map(|actions| (it, actions)))
    else {
        return vec![DEFAULT_ALLOWED_DRILL_ACTION];
    };
    let known = DRILL_ACTIONS.map(|action| (action, action));
    let mut allowed = Vec::new();
    for (at, text) in actions {
        if let Some(action) = section.resolve_keyword(at, text, "allow", &known, r)
            && !allowed.contains(&action)
        {
            allowed.push(action);
        }
    }
    allowed
}
