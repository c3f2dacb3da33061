//! Converts an nftables script, such as `nftables.conf`, to JSON by having `nft` load it in a throwaway
//! network namespace.

use super::flowtables::remove_flowtables;
use super::namespace::{NamespaceRunner, ShellOutput, is_interface_name};
use super::nft_listing::{add_chain_devices, find_interface_index};
use super::source::import_failure;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tidegate_api::exit::CommandFailure;
use tidegate_policy::{FILE_BYTES_MAX, text};

const STAND_INS_MAX: usize = 256;
/// Limits on the part of the errors of `nft` that is passed on.
const ERROR_LINES_MAX: usize = 40;
const ERROR_LINE_CHARS_MAX: usize = 300;

/// Shell commands that take the include directory, the script and an optional time zone as arguments. A script can
/// print, too.
const LOAD_AND_LIST: &str = r#"[ -z "$3" ] || export TZ="$3"
    nft --includepath "$1" --file "$2" >/dev/null && nft --json list ruleset && nft list chains"#;
const LIST_HOOKS: &str = r#"nft --check --debug=netlink --includepath "$1" --file "$2" | grep ' hook '"#;

const LOADED_IN_UTC_REMARK: &str = "nft could load the file's hours only in UTC. Times in quotes are unaffected, \
    but correct the schedule of any `meta hour` or `meta time` that is written as a number";
const EXPORT_HELP: &str = "run `nft -j list ruleset > ruleset.json` on the router, and import that file";

/// Returns true if `text` is in the syntax of `nft -f`, and is neither JSON nor iptables rules.
pub(super) fn is_script(text: &str) -> bool {
    const KEYWORDS: [&str; 8] = ["table", "chain", "flush", "include", "define", "add", "create", "insert"];
    let is_other_format = |word: &str| word == "COMMIT" || word.starts_with("{\"nftables\"");
    first_words(text).any(|word| KEYWORDS.contains(&word)) && !first_words(text).any(is_other_format)
}

fn first_words(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.split_whitespace().next())
}

/// Returns a remark for the summary if the script includes other files.
fn remark_on_includes(script: &str) -> Option<String> {
    first_words(script).any(|word| word == "include").then(|| {
        "Included files were read from this machine. Check that none is missing, because nft silently skips \
         an `include` whose wildcard matches no file"
            .to_owned()
    })
}

/// Returns what `nft -j list ruleset` prints after loading `script`, which is the decoded text of `file`. Adds
/// to the `remarks` for the summary.
pub(super) fn convert_to_json(
    file: &Path,
    script: &str,
    interfaces_by_zone: &[(String, Vec<String>)],
    time_zone: Option<&str>,
    remarks: &mut Vec<String>,
) -> Result<String, CommandFailure> {
    let name: String = file.display().to_string();
    let setup_failure = |reason: String| {
        let help: String = format!(
            "loading a ruleset file needs nft, ip, unshare and root or user namespaces. Or {EXPORT_HELP}"
        );
        import_failure(&name, 0, &reason, Some(&help))
    };
    let directory: TempDir = tempfile::tempdir()
        .map_err(|e| setup_failure(format!("cannot create a temporary directory: {e}")))?;
    // Recent versions of nft look for includes beside the script, so the copy is hidden and has its own directory.
    let copy_directory: PathBuf = directory.path().join("script");
    let copy: PathBuf = copy_directory.join(".ruleset");
    std::fs::create_dir(&copy_directory)
        .and_then(|()| std::fs::write(&copy, script.replace("\r\n", "\n") + "\n"))
        .map_err(|e| setup_failure(format!("cannot write {}: {e}", copy.display())))?;
    let include_directory: &Path =
        file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let zone_interfaces = interfaces_by_zone.iter().flat_map(|(_, interfaces)| interfaces);
    let stand_ins: BTreeSet<String> = zone_interfaces
        .filter(|it| *it != "lo" && is_interface_name(it))
        .take(STAND_INS_MAX)
        .cloned()
        .collect();
    let mut arguments: [&OsStr; 3] =
        [include_directory.as_os_str(), copy.as_os_str(), time_zone.unwrap_or_default().as_ref()];
    let mut output: ShellOutput =
        load(directory.path(), &arguments, stand_ins.clone()).map_err(setup_failure)?;
    // In a set, nft refuses a range of hours that contains midnight UTC. It lists quoted times as they were written,
    // whatever the zone.
    if !output.is_success && has_range_error(&output.stderr) {
        arguments[2] = "UTC".as_ref();
        output = load(directory.path(), &arguments, stand_ins.clone()).map_err(setup_failure)?;
        remarks.push(LOADED_IN_UTC_REMARK.to_owned());
    }
    remarks.extend(remark_on_includes(script));
    if !output.is_success && has_flowtable_error(&output.stderr) {
        std::fs::write(&copy, remove_flowtables(script))
            .map_err(|e| setup_failure(format!("cannot write {}: {e}", copy.display())))?;
        output = load(directory.path(), &arguments, stand_ins).map_err(setup_failure)?;
    }
    if !output.is_success {
        return Err(load_failure(&name, &output.stderr.replace(&copy.display().to_string(), &name)));
    }
    let (json, chains): (&str, &str) = output.stdout.split_once('\n').unwrap_or((&output.stdout, ""));
    match find_interface_index(json) {
        None => Ok(add_chain_devices(json, chains).unwrap_or_else(|| json.to_owned())),
        Some(index) => Err(import_failure(
            &name,
            0,
            &format!(
                "the ruleset refers to an interface by its index, {index}, which only the router can resolve"
            ),
            Some(&format!("replace the index with the interface's name, or {EXPORT_HELP}")),
        )),
    }
}

/// Loads the script repeatedly, adding stand-ins for the interfaces that were missing, until `nft` succeeds or
/// fails for another reason.
fn load(
    directory: &Path,
    arguments: &[&OsStr],
    mut stand_ins: BTreeSet<String>,
) -> Result<ShellOutput, String> {
    let runner: NamespaceRunner<'_> = NamespaceRunner::new(directory)?;
    if !runner.run("command -v nft", &[], &BTreeSet::new())?.is_success {
        return Err("cannot load the file because `nft` is not installed".to_owned());
    }
    while stand_ins.len() <= STAND_INS_MAX {
        let output: ShellOutput = runner.run(LOAD_AND_LIST, arguments, &stand_ins)?;
        if output.is_success {
            return Ok(output);
        }
        let mut missing: Vec<String> = output.stderr.lines().filter_map(find_missing_interface).collect();
        if missing.is_empty() {
            // For the devices of a chain or flowtable, the kernel reports the error and names no interface.
            missing = parse_hook_devices(&runner.run(LIST_HOOKS, arguments, &stand_ins)?.stdout);
        }
        missing.retain(|name| name != "lo" && is_interface_name(name));
        let is_stuck: bool = missing.iter().all(|name| stand_ins.contains(name));
        if is_stuck {
            return match (missing.first(), runner.stand_in_errors()?.lines().next()) {
                (Some(_), Some(reason)) => Err(format!("cannot create stand-in interfaces ({reason})")),
                _ => Ok(output),
            };
        }
        stand_ins.extend(missing);
    }
    Err(format!("the ruleset names more than {STAND_INS_MAX} interfaces"))
}

/// Returns the name that an error such as `FILE:4:7-10: Error: Interface does not exist` points to. The name
/// is read from the file, because `nft` truncates the source line that it prints.
fn find_missing_interface(error: &str) -> Option<String> {
    let (location, _) = error.split_once(": Error: Interface does not exist")?;
    let (location, columns) = location.rsplit_once(':')?;
    let (path, line_number) = location.rsplit_once(':')?;
    let (first, last) = columns.split_once('-')?;
    let parse_index = |number: &str| number.parse::<usize>().ok()?.checked_sub(1);
    // Opening a FIFO for a second time would block.
    let file: File = Path::new(path).is_file().then(|| File::open(path))?.ok()?;
    let bytes: Vec<u8> = text::read_with_size_limit(file, FILE_BYTES_MAX).ok()?;
    let line: &[u8] = bytes.split(|byte| *byte == b'\n').nth(parse_index(line_number)?)?;
    let token: &[u8] = line.get(parse_index(first)?..=parse_index(last)?)?;
    Some(String::from_utf8_lossy(token).trim_matches('"').to_owned())
}

/// Returns the devices in the chain and flowtable lines of `nft --debug=netlink`, which end with `dev NAME` or
/// `dev { NAME NAME }`.
fn parse_hook_devices(hooks: &str) -> Vec<String> {
    hooks
        .lines()
        .filter_map(|line| line.split_once(" hook ")?.1.split_once(" dev "))
        .flat_map(|(_, devices)| devices.split([' ', '{', '}', ',', '"']))
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

fn has_range_error(errors: &str) -> bool {
    errors.lines().any(|line| line.contains("Error: Range") && line.contains("negative size"))
}

fn has_flowtable_error(errors: &str) -> bool {
    errors.contains("Could not process rule") && errors.contains("flowtable ")
}

/// Passes on the errors of `nft`, with advice if the cause may lie outside the file.
fn load_failure(name: &str, errors: &str) -> CommandFailure {
    let advice: &str = if errors.contains("Message too long") {
        "the ruleset is too large for a user namespace. Run the import as root"
    } else if errors.contains("Could not resolve hostname") {
        "the file is loaded without network access. Replace host names with addresses"
    } else if has_flowtable_error(errors) || errors.contains("flow add @") {
        "this kernel may not support flowtables or hardware offload. Remove the flowtable and its `flow add` rules"
    } else {
        "correct the file"
    };
    let format_line = |line: &str| format!("\n{line:.ERROR_LINE_CHARS_MAX$}");
    let errors: String = errors.trim_end().lines().take(ERROR_LINES_MAX).map(format_line).collect();
    CommandFailure::usage_error(format!(
        "{name}: nft cannot load the file; nothing was imported{errors}\n  help: {advice}, or {EXPORT_HELP}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if JSON or iptables rules are given to `nft`, whose syntax errors would hide the real cause.
    #[test]
    fn scripts_are_distinguished_from_other_formats() {
        assert!(is_script("#!/usr/sbin/nft -f\ninclude \"rules/*.nft\"\n"));
        assert!(is_script("table ip t {\n chain c {\n iifname \\\n {\"a\", \"b\"} drop\n }\n}\n"));
        for text in [
            "",
            "{\"nftables\": [{\"table\": ",
            "{\n \"nftables\": [\n {\n \"table\": {\n",
            "table inet t\n{\"nftables\": []}\n",
            "*filter\n-A INPUT -j DROP\nCOMMIT\n",
        ] {
            assert!(!is_script(text), "{text}");
        }
    }

    /// Fails if columns are counted in characters, or if a location outside the file causes a panic.
    #[test]
    fn error_location_gives_the_interface() {
        let directory: TempDir = tempfile::tempdir().unwrap();
        let path: PathBuf = directory.path().join("a:b.nft");
        std::fs::write(&path, "\n\"é\"; iif \"br-lan\" drop\n").unwrap();
        let find = |location: &str| {
            find_missing_interface(&format!("{}:{location}: Error: Interface does not exist", path.display()))
        };
        assert_eq!(find("2:11-18").as_deref(), Some("br-lan"));
        assert_eq!(
            [find("0:1-2"), find("9:1-2"), find("2:11-99"), find("2:18-11")],
            [None, None, None, None]
        );
    }

    #[test]
    fn hook_lines_give_their_devices() {
        let hooks: &str = "inet t c use 0 type filter hook forward prio 0 packets 0 bytes 0\n\
            netdev t dev use 0 type filter hook ingress prio 0 packets 0 bytes 0 dev eth0 \n\
            flow table t f use 0 size 0 flags 0 hook prerouting prio 0  dev {  eth2  eth1  } \n";
        assert_eq!(parse_hook_devices(hooks), ["eth0", "eth2", "eth1"]);
    }
}
