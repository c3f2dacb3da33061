//! Collects the entries of a list edit from the command line and a file, and checks their number.

use super::line::{Parsed, may_be_header, parse_argument, parse_line, quote};
use crate::args::lists::FeedChecks;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use tidegate_api::exit::CommandFailure;
use tidegate_api::{AddressListEntry, LIST_PREFIXES_MAX, ListEdit, TOTAL_HOST_NAMES_MAX};
use tidegate_policy::{FILE_BYTES_MAX, text};

/// Maximum number of warnings that one command prints. Further warnings are only counted.
const WARNINGS_MAX: usize = 10;
/// A range has up to 254 prefixes, and repeated ranges never reach the limit of a list.
const RANGE_PREFIXES_MAX: usize = 5 * LIST_PREFIXES_MAX;

/// Returns the distinct entries of an edit, with ranges expanded to prefixes. Prints warnings to stderr.
pub(super) fn collect_entries(
    edit: ListEdit,
    arguments: &[String],
    files: &[PathBuf],
    checks: FeedChecks,
) -> Result<Vec<String>, CommandFailure> {
    let mut collector: Collector = Collector { checks, ..Collector::new(edit) };
    collector.add_arguments(arguments).map_err(CommandFailure::usage_error)?;
    for file in files {
        let name: String = file.display().to_string();
        let has_entries =
            collector.add_file(&name, &read_text(file)?).map_err(CommandFailure::usage_error)?;
        if !has_entries && files.len() > 1 {
            checks
                .check_size(0, 0)
                .map_err(|reason| CommandFailure::usage_error(format!("{name}: {reason}")))?;
        }
    }
    eprint!("{}", collector.format_warnings());
    Ok(collector.into_entries())
}

fn read_text(file: &Path) -> Result<String, CommandFailure> {
    let name: std::path::Display<'_> = file.display();
    let bytes: Result<Vec<u8>, _> = match file == Path::new("-") {
        true => text::read_with_size_limit(std::io::stdin(), FILE_BYTES_MAX),
        false => {
            let opened: std::fs::File = std::fs::File::open(file)
                .map_err(|e| CommandFailure::usage_error(format!("cannot read {name}: {e}")))?;
            text::read_with_size_limit(opened, FILE_BYTES_MAX)
        }
    };
    bytes.and_then(|bytes| text::decode_list(&bytes)).map(|(text, _)| text).map_err(|e| {
        let help = e.help().map(|help| format!("\n  help: {help}")).unwrap_or_default();
        CommandFailure::usage_error(format!("{name}: {e}; nothing was changed{help}"))
    })
}

/// The entries and warnings that have been read so far.
struct Collector {
    edit: ListEdit,
    checks: FeedChecks,
    prefixes: BTreeSet<IpNet>,
    hosts: BTreeSet<String>,
    /// The first [`WARNINGS_MAX`] warnings, as complete lines.
    warnings: String,
    warning_count: usize,
    /// Includes duplicates.
    range_prefix_count: usize,
}

impl Collector {
    fn new(edit: ListEdit) -> Collector {
        Collector {
            edit,
            checks: FeedChecks::default(),
            prefixes: BTreeSet::new(),
            hosts: BTreeSet::new(),
            warnings: String::new(),
            warning_count: 0,
            range_prefix_count: 0,
        }
    }

    fn add_arguments(&mut self, arguments: &[String]) -> Result<(), String> {
        arguments.iter().try_for_each(|text| self.add("", text, parse_argument(text)))
    }

    /// Returns true if the file has any entry.
    fn add_file(&mut self, name: &str, text: &str) -> Result<bool, String> {
        let mut lines = (1_usize..)
            .zip(text.lines())
            .map(|(number, line)| (number, line, parse_line(line)))
            .filter(|(.., parsed)| !parsed.as_ref().is_ok_and(|parsed| parsed.entries.is_empty()))
            .peekable();
        let Some((number, first, mut parsed)) = lines.next() else { return Ok(false) };
        if parsed.is_err() && may_be_header(first) && lines.peek().is_some_and(|(.., next)| next.is_ok()) {
            let warning = format!("{} is skipped as a header", quote(first));
            parsed = Ok(Parsed { entries: Vec::new(), warnings: vec![warning] });
        }
        for (number, line, parsed) in [(number, first, parsed)].into_iter().chain(lines) {
            self.add(&format!("{name}:{number}: "), line, parsed)?;
        }
        Ok(true)
    }

    /// Adds the result of parsing `text`. Every error and warning starts with `location`.
    fn add(&mut self, location: &str, text: &str, parsed: Result<Parsed, &str>) -> Result<(), String> {
        let Parsed { entries, warnings }: Parsed = parsed.map_err(|help| {
            format!("{location}{} is not a valid entry; nothing was changed\n  help: {help}", quote(text))
        })?;
        self.range_prefix_count += if entries.len() > 1 { entries.len() } else { 0 };
        if self.range_prefix_count > RANGE_PREFIXES_MAX {
            return Err(format!(
                "{location}the ranges expand to more than {RANGE_PREFIXES_MAX} prefixes; nothing was changed\n  \
                 help: remove repeated and overlapping ranges, for example with `sort -u`"
            ));
        }
        for warning in warnings {
            self.warning_count += 1;
            if self.warning_count <= WARNINGS_MAX {
                self.warnings.push_str(&format!("warning: {location}{warning}\n"));
            }
        }
        for entry in entries {
            self.checks.check_entry(&entry).map_err(|reason| format!("{location}{reason}"))?;
            match entry {
                AddressListEntry::Prefix(prefix) => self.prefixes.insert(prefix),
                AddressListEntry::Host(host) => self.hosts.insert(host),
            };
        }
        let (limit, noun): (usize, &str) = if self.prefixes.len() > LIST_PREFIXES_MAX {
            (LIST_PREFIXES_MAX, "prefixes")
        } else if self.hosts.len() > TOTAL_HOST_NAMES_MAX && self.edit != ListEdit::Remove {
            // A removal may name any number of hosts that are not in the list.
            (TOTAL_HOST_NAMES_MAX, "host names")
        } else {
            return Ok(());
        };
        Err(format!(
            "{location}too many entries: a list holds at most {limit} {noun}; nothing was \
             changed\n  help: use a shorter list"
        ))
    }

    fn format_warnings(&self) -> String {
        match self.warning_count.saturating_sub(WARNINGS_MAX) {
            0 => self.warnings.clone(),
            omitted => format!("{}warning: further warnings that are not shown: {omitted}\n", self.warnings),
        }
    }

    fn into_entries(self) -> Vec<String> {
        self.prefixes.iter().map(ToString::to_string).chain(self.hosts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv6Addr;

    fn read(edit: ListEdit, text: &str) -> Result<Vec<String>, String> {
        let mut collector: Collector = Collector::new(edit);
        collector.add_file("feed", text).map(|_| collector.into_entries())
    }

    /// Fails if the comments in a published list are parsed as entries, or if an error page is accepted as a
    /// list.
    #[test]
    fn list_file_skips_comments_and_rejects_invalid_lines() {
        let published: &str =
            "; Last-Modified: today\r\n192.0.2.0/24 ; SBL1\r\n\r\n  2001:db8::1  # why\r\ndeb.example.org";
        assert_eq!(
            read(ListEdit::Add, published).unwrap(),
            ["192.0.2.0/24", "2001:db8::1/128", "deb.example.org"]
        );
        let error: String = read(ListEdit::Add, "192.0.2.1\n<html>\n").unwrap_err();
        assert!(error.starts_with("feed:2: \"<html>\" is not a valid entry"), "{error}");
    }

    #[test]
    fn only_a_header_before_entries_is_skipped() {
        assert_eq!(read(ListEdit::Add, "# v2\nAddress,Tags\n\n192.0.2.1,ftp").unwrap(), ["192.0.2.1/32"]);
        assert_eq!(read(ListEdit::Add, "a.example\n192.0.2.1").unwrap().len(), 2);
        for text in ["Too many requests\n#", "192.0.2.300\n192.0.2.1", "A\nB\n192.0.2.1", "[\n\"192.0.2.1\","]
        {
            assert!(read(ListEdit::Add, text).unwrap_err().starts_with("feed:1:"), "{text}");
        }
    }

    #[test]
    fn warnings_escape_control_characters() {
        let mut collector = Collector::new(ListEdit::Add);
        collector.add_file("feed", "\x1bc\n192.0.2.1 seen 1::\x1b[2J\n192.0.2.2 ; 1::\x1b[31m").unwrap();
        assert_eq!(collector.format_warnings().matches("\\u{1b}").count(), 3);
    }

    #[test]
    fn long_lines_and_repeated_ranges_are_refused() {
        assert!(read(ListEdit::Add, &"192.0.2.1 ".repeat(7_000)).unwrap_err().contains("64 KiB"));
        let mut collector =
            Collector { range_prefix_count: RANGE_PREFIXES_MAX - 4, ..Collector::new(ListEdit::Add) };
        let error = collector.add_file("feed", &"2001:db8::1-2001:db8::2\n".repeat(9)).unwrap_err();
        assert!(error.starts_with("feed:3: the ranges expand"), "{error}");
    }

    /// Fails if lines are counted instead of distinct prefixes and names, or if the limit is not named.
    #[test]
    fn oversized_files_are_refused_with_the_limit() {
        // Each range consists of 64 prefixes.
        let range = |n: usize| {
            let network: u128 = (0x2001_0db8 << 96) | ((n as u128) << 64);
            format!("{}-{}\n", Ipv6Addr::from(network + 1), Ipv6Addr::from(network + u128::from(u64::MAX)))
        };
        let full: String = (0..LIST_PREFIXES_MAX / 64).chain([0]).map(range).collect();
        let mut collector: Collector = Collector::new(ListEdit::Replace);
        collector.add_file("feed", &full).unwrap();
        assert!(collector.add_file("feed", "192.0.2.1").unwrap_err().contains("at most 400000 prefixes"));

        let host = |n: usize| format!("host{n}.example.org\n");
        let names: String = (0..=TOTAL_HOST_NAMES_MAX).map(host).collect();
        assert!(read(ListEdit::Add, &names).unwrap_err().contains("at most 1024 host names"));
        assert!(read(ListEdit::Remove, &names).is_ok());
    }

    /// Fails if host bits are cut off in silence, or if a large file floods the terminal.
    #[test]
    fn warnings_are_located_and_limited() {
        let mut collector: Collector = Collector::new(ListEdit::Add);
        collector.add_arguments(&["198.51.100.7/24".to_owned()]).unwrap();
        collector.add_file("feed", &"192.0.2.7/2\n".repeat(WARNINGS_MAX + 4)).unwrap();
        let warnings: String = collector.format_warnings();
        let lines: Vec<&str> = warnings.lines().collect();
        assert_eq!(lines[0], "warning: 198.51.100.7/24 has host bits set, and is read as 198.51.100.0/24");
        assert_eq!(lines[1], "warning: feed:1: 192.0.2.7/2 has host bits set, and is read as 192.0.0.0/2");
        assert_eq!(lines[WARNINGS_MAX..], ["warning: further warnings that are not shown: 5"]);
    }
}
