//! Validates `[group.notify]`.

use super::NotifyConfig;
use std::path::Path;
use tidegate_policy::reader::{Section, TableKeys, at};
use tidegate_policy::report::Reporter;

/// The default and the maximum timeout for the notify command, in seconds.
const TIMEOUT_S: (u32, u32) = (30, 600);
/// Maximum number of entries in `command`, including the program.
const WORDS_MAX: usize = 64;

const GROUP: TableKeys = TableKeys::new(&["notify"]);
const NOTIFY: TableKeys = TableKeys::new(&["command", "timeout_s"]);

pub(super) fn notify(root: &Section<'_>, r: &mut Reporter<'_>) -> Option<NotifyConfig> {
    const HOW: &str = "list the program's absolute path first and then its arguments, such as command = \
                       [\"/usr/local/sbin/move-address\", \"eth0\"]";
    let group = root.section("group", "group", GROUP, r)?;
    group.require(
        "notify",
        "to define a redundancy group, write [[group]] in the policy file instead. In this file, [group] \
         only sets a command to run on failover: add [group.notify], or remove [group]",
        r,
    )?;
    let notify = group.section("notify", "group.notify", NOTIFY, r)?;
    let timeout_s = notify.integer("timeout_s", 1..=TIMEOUT_S.1, r).unwrap_or(TIMEOUT_S.0);
    let value = notify.require("command", HOW, r)?;
    let (_, words) = notify.list("command", r)?;
    let program = words.first().map(|(_, program)| Path::new(program));
    let is_list = value.get_ref().as_array().is_some();
    if words.len() > WORDS_MAX {
        let message = format!("`command` in [group.notify] has more than {WORDS_MAX} entries");
        r.error(at(value), message, "move the arguments into a script, and run that script".to_owned());
        return None;
    }
    if !is_list || program.is_none_or(|program| !program.is_absolute()) {
        r.error(
            at(value),
            "`command` in [group.notify] must be a list that starts with an absolute path",
            HOW.to_owned(),
        );
        return None;
    }
    Some(NotifyConfig { command: words.into_iter().map(|(_, word)| word.to_owned()).collect(), timeout_s })
}
