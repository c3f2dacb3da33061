//! Suggests the equivalent Tidegate command when the user types a Junos or FortiOS command (see
//! `docs/reference/vendor-commands.md`).

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Maps the leading words of vendor commands to Tidegate commands. A longer command must precede its
/// prefixes.
const COMMANDS: [(&str, &str); 24] = [
    ("show security flow session summary", "session summary"),
    ("show security flow session", "session list"),
    ("clear security flow session", "session clear"),
    ("show security flow statistics", "drops"),
    ("show security policies", "policy show"),
    ("show chassis cluster", "cluster status"),
    ("request chassis cluster failover reset", "group reset GROUP"),
    ("request chassis cluster failover", "cluster switchover --group GROUP --to NODE"),
    ("show interfaces", "port list"),
    ("show log", "events"),
    ("show system commit", "policy history"),
    ("commit check", "policy check FILE"),
    ("commit confirmed", "policy apply FILE --confirm-within 5m"),
    ("commit", "policy apply FILE"),
    ("rollback", "policy rollback REVISION"),
    ("diagnose sys session stat", "session summary"),
    ("diagnose sys session clear", "session clear"),
    ("diagnose sys session", "session list"),
    ("diagnose sys ha", "group list"),
    ("get system session", "session list"),
    ("get system ha", "group list"),
    ("get system status", "status"),
    ("execute ha failover", "cluster switchover --group GROUP --to NODE"),
    ("execute log", "events"),
];

/// Maps vendor session filters to Tidegate options.
const FILTERS: [(&str, &str); 16] = [
    ("source-prefix", "source-prefix"),
    ("destination-prefix", "destination-prefix"),
    ("source-port", "source-port"),
    ("destination-port", "destination-port"),
    ("protocol", "protocol"),
    ("application", "application"),
    ("interface", "interface"),
    ("session-identifier", "id"),
    ("src", "source-prefix"),
    ("dst", "destination-prefix"),
    ("sport", "source-port"),
    ("dport", "destination-port"),
    ("proto", "protocol"),
    ("policy-name", "policy"),
    ("policy-id", "policy"),
    ("duration", "min-duration"),
];

/// Returns a hint if the command line that failed to parse contains a known vendor command or filter.
pub(super) fn help(error: &clap::Error, arguments: &[String]) -> Option<String> {
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            Some(format!("the equivalent command is `tidegate {}`", command(arguments)?))
        }
        ErrorKind::UnknownArgument => {
            let Some(ContextValue::String(wrong)) = error.get(ContextKind::InvalidArg) else { return None };
            Some(format!("the equivalent option is `--{}`", filter(wrong.trim_start_matches('-'))?))
        }
        _ => None,
    }
}

fn filter(theirs: &str) -> Option<&'static str> {
    FILTERS.iter().find(|(name, _)| *name == theirs).map(|(_, ours)| *ours)
}

fn command(arguments: &[String]) -> Option<String> {
    let typed: Vec<&str> =
        arguments.iter().map(String::as_str).filter(|word| !word.starts_with('-')).collect();
    let begins = |theirs: &str| {
        let words = theirs.split(' ').count();
        (0..typed.len()).find(|at| typed[*at..].iter().take(words).copied().eq(theirs.split(' ')))
    };
    let (at, theirs, ours) =
        COMMANDS.iter().find_map(|(theirs, ours)| Some((begins(theirs)?, theirs, *ours)))?;
    let mut command = ours.to_owned();
    let mut rest = typed[at + theirs.split(' ').count()..].iter().peekable();
    while let Some(word) = rest.next().filter(|_| ours.starts_with("session")) {
        if let Some((flag, value)) = filter(word).zip(rest.peek()) {
            command.push_str(&format!(" --{flag} {value}"));
        } else if *word == "all" {
            command.push_str(" --all");
        }
    }
    Some(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use clap::Parser;

    fn said(line: &str) -> Option<String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let error =
            Cli::try_parse_from(std::iter::once("tidegate".to_owned()).chain(words.clone())).unwrap_err();
        help(&error, &words)
    }

    #[test]
    fn commands_of_vendors_are_answered_with_ours() {
        // Fails if a command is matched by a shorter prefix, or if a filter is dropped.
        for (theirs, ours) in [
            ("show security flow session", "session list"),
            (
                "-o json show security flow session destination-port 443",
                "session list --destination-port 443",
            ),
            ("show security flow session summary", "session summary"),
            ("clear security flow session all", "session clear --all"),
            ("diagnose sys session list", "session list"),
            ("diagnose sys session filter dport 443", "session list --destination-port 443"),
            ("get system ha status", "group list"),
        ] {
            assert_eq!(
                said(theirs),
                Some(format!("the equivalent command is `tidegate {ours}`")),
                "{theirs}"
            );
        }
        assert_eq!(
            said("session list --dport 443").as_deref(),
            Some("the equivalent option is `--destination-port`")
        );
        assert_eq!([said("session lits"), said("session list --prot 6")], [None, None]);
    }

    #[test]
    fn what_is_said_exists() {
        // Fails if a suggested subcommand or option has been renamed.
        for (theirs, ours) in COMMANDS {
            let filled = ours.replace("GROUP", "1").replace("REVISION", "1");
            let parsed = Cli::try_parse_from(std::iter::once("tidegate").chain(filled.split(' ')));
            assert!(parsed.is_ok(), "{theirs}: {ours}: {}", parsed.unwrap_err());
        }
        for (theirs, ours) in FILTERS {
            let parsed = Cli::try_parse_from(["tidegate", "session", "list", &format!("--{ours}"), "1"]);
            assert!(parsed.is_ok(), "{theirs}: --{ours}");
        }
    }
}
