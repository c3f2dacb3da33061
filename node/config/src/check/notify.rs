//! Validates `[group.notify]`.

use crate::NotifyConfig;
use crate::keys::{GROUP_KEYS, NOTIFY_KEYS};
use std::path::Path;
use tidegate_policy::reader::{TomlSection, start_offset};
use tidegate_policy::report::DiagnosticCollector;

/// Default time limit for one run of the notify command.
const NOTIFY_TIMEOUT_S_DEFAULT: u32 = 30;
/// Maximum number of entries in `command`, including the program.
const COMMAND_ARGS_MAX: usize = 64;

pub(crate) fn parse_notify(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<NotifyConfig> {
    const NOTIFY_COMMAND_HELP: &str = "list the program's absolute path first and then its arguments, such as command = \
                       [\"/usr/local/sbin/move-address\", \"eth0\"]";
    let group = root.open_subsection("group", "group", GROUP_KEYS, r)?;
    group.require(
        "notify",
        "to define a redundancy group, write [[group]] in the policy file instead. In this file, [group] \
         only sets a command to run on failover: add [group.notify], or remove [group]",
        r,
    )?;
    let notify = group.open_subsection("notify", "group.notify", NOTIFY_KEYS, r)?;
    let is_monitored: bool = notify.boolean("monitor", r).unwrap_or(false);
    let timeout_s = notify.integer("timeout_s", r).unwrap_or(NOTIFY_TIMEOUT_S_DEFAULT);
    let value = notify.require("command", NOTIFY_COMMAND_HELP, r)?;
    let (_, args) = notify.strings_allow_empty("command", r)?;
    let program = args.first().map(|(_, program)| Path::new(program));
    let is_list = value.get_ref().as_array().is_some();
    if args.len() > COMMAND_ARGS_MAX {
        let message = format!("`command` in [group.notify] has more than {COMMAND_ARGS_MAX} entries");
        r.error(
            start_offset(value),
            message,
            "move the arguments into a script, and run that script".to_owned(),
        );
        return None;
    }
    if !is_list || program.is_none_or(|program| !program.is_absolute()) {
        r.error(
            start_offset(value),
            "`command` in [group.notify] must be a list that starts with an absolute path",
            NOTIFY_COMMAND_HELP.to_owned(),
        );
        return None;
    }
    Some(NotifyConfig {
        command: args.into_iter().map(|(_, arg)| arg.to_owned()).collect(),
        timeout_s,
        is_monitored,
    })
}
