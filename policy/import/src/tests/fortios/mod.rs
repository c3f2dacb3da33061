//! FortiOS: per-port session timeouts. The submodules test firewall policies.

mod access;
pub(super) mod device;
mod files;
mod host_names;
mod limits;
mod model;
mod nat;
mod rules;
mod settings;

use super::*;
use tidegate_rules::ConfiguredIdleTimeout;

pub(super) const SESSION_TTL_BLOCK: &str = "\
config system session-ttl
    set default 1800
    config port
        edit 7
            set protocol 6
            set timeout 7200
            set start-port 22
            set end-port 23
        next
        edit 0
            set protocol 17
            set timeout never
        next
        edit 0
            set protocol 6
            set timeout 5
            unset timeout
            set start-port 5432
            set end-port 5432
        next
    end
end
";

fn import_fortios(text: &str) -> ImportResult {
    import(Vendor::FortiOs, text, &ImportOptions::default()).unwrap()
}

/// Fails if an entry changes its meaning, all `edit 0` entries are merged into one, or `unset` is ignored.
#[test]
fn f1_f2_session_ttl_is_imported() {
    let imported = import_fortios(SESSION_TTL_BLOCK);
    assert_eq!(
        (unimported_lines(&imported), imported.lines_imported),
        (vec![], 22),
        "{:#?}",
        imported.not_imported
    );
    assert!(imported.has_no_traffic_differences());
    let file = parse_valid_policy(&imported);
    assert_eq!(file.session_ttl.default, Some(ConfiguredIdleTimeout::Seconds(1800)));
    let ports: Vec<_> = file.session_ttl.port_entries.iter().map(|p| (p.id, p.protocol, p.timeout)).collect();
    assert_eq!(
        ports,
        [
            (7, 6, ConfiguredIdleTimeout::Seconds(7200)),
            (8, 17, ConfiguredIdleTimeout::Never),
            (9, 6, ConfiguredIdleTimeout::Seconds(300))
        ]
    );
}

/// Fails if console prompts or an enclosing VDOM hide the `session-ttl` block.
#[test]
fn session_ttl_is_found_despite_prompts_and_vdoms() {
    let console =
        SESSION_TTL_BLOCK.lines().map(|line| format!("edge (port) # {}\n", line.trim())).collect::<String>();
    assert_eq!(import_fortios(&console).policy, import_fortios(SESSION_TTL_BLOCK).policy);
    let vdoms = format!(
        "config vdom\nedit root\nnext\nedit dmz\nnext\nend\nconfig global\nconfig system global\nset x \"a\nend\"\nend\nend\n\
         config vdom\nedit root\n{SESSION_TTL_BLOCK}config firewall policy\nedit 1\nset action deny\nnext\nend\nend\n\
         config vdom\nedit dmz\n{}end\n",
        SESSION_TTL_BLOCK.replace("1800", "900")
    );
    let root = import_fortios(&vdoms);
    assert!(
        root.policy.starts_with(&import_fortios(SESSION_TTL_BLOCK).policy)
            && parse_valid_policy(&root).rules.len() == 1,
        "{}",
        root.policy
    );
    assert!(root.general_remarks.iter().any(|remark| remark.contains("dmz")), "{:?}", root.general_remarks);

    let dmz = import(
        Vendor::FortiOs,
        &vdoms,
        &ImportOptions { logical_system_or_vdom: Some("dmz"), ..ImportOptions::default() },
    )
    .unwrap();
    assert_eq!(parse_valid_policy(&dmz).session_ttl.default, Some(ConfiguredIdleTimeout::Seconds(900)));
    assert!(
        import(
            Vendor::FortiOs,
            &vdoms,
            &ImportOptions { logical_system_or_vdom: Some("lab"), ..ImportOptions::default() }
        )
        .unwrap_err()
        .help
        .unwrap()
        .contains("root, dmz")
    );
}

/// Fails if the FortiOS default of 3600 s is not written to the policy, or is not explained.
#[test]
fn fortios_default_timeout_is_written_and_reported() {
    for (text, expected) in [
        ("config system global\nset hostname fw\nend", "FortiOS default session timeout of 3600 s"),
        ("config system session-ttl\nset default 0\nend", "Line 2: `set default 0`"),
    ] {
        let imported = import_fortios(text);
        assert_eq!(
            parse_valid_policy(&imported).session_ttl.default,
            Some(ConfiguredIdleTimeout::Seconds(3600))
        );
        assert!(imported.general_remarks[0].contains("only the timeouts"), "{:?}", imported.general_remarks);
        assert!(imported.general_remarks[1].contains(expected), "{:?}", imported.general_remarks);
    }
    let bad = import_fortios(
        "config system session-ttl\nconfig port\nedit 9\nset protocol 1\nset start-port 5\nset end-port 6\nnext\nend\nend",
    );
    assert_eq!(unimported_lines(&bad), [3, 4, 5, 6], "{:#?}", bad.not_imported);
    assert!(
        bad.findings[0].reason.contains("port entry 9") && !bad.has_no_traffic_differences(),
        "{:?}",
        bad.findings
    );
}

/// Fails if a service's timeout is silently lost when the file has no policies.
#[test]
fn unimported_service_timeouts_are_reported() {
    let rest = "config firewall service custom\nedit db\nset session-ttl 7200\nnext\nedit web\nset session-ttl 0\nnext\nend";
    let imported = import_fortios(&format!("{SESSION_TTL_BLOCK}{rest}"));
    let count_findings =
        |word: &str| imported.findings.iter().filter(|finding| finding.reason.contains(word)).count();
    assert_eq!(count_findings("inactivity_timeout"), 1, "{:?}", imported.findings);
}
