//! FortiOS: per-port session timeouts. The submodules test firewall policies.

mod access;
mod device;
mod files;
mod model;
mod rules;
mod translation;

use super::*;
use tidegate_rules::Ttl;

pub(super) const BLOCK: &str = "\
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

fn fortios(text: &str) -> Imported {
    import(Vendor::FortiOs, text, &Options::default()).unwrap()
}

/// Fails if an entry changes its meaning, all `edit 0` entries are merged into one, or `unset` is ignored.
#[test]
fn f1_f2_session_ttl_is_taken_over() {
    let imported = fortios(BLOCK);
    assert_eq!((lines(&imported), imported.lines_taken), (vec![], 22), "{:#?}", imported.not_taken);
    assert!(imported.is_complete());
    let file = checked(&imported);
    assert_eq!(file.session_ttl.default, Some(Ttl::Seconds(1800)));
    let ports: Vec<_> = file.session_ttl.ports.iter().map(|p| (p.id, p.protocol, p.timeout)).collect();
    assert_eq!(ports, [(7, 6, Ttl::Seconds(7200)), (8, 17, Ttl::Never), (9, 6, Ttl::Seconds(300))]);
}

/// Fails if console prompts or an enclosing VDOM hide the `session-ttl` block.
#[test]
fn the_block_is_found_where_it_stands() {
    let console = BLOCK.lines().map(|line| format!("edge (port) # {}\n", line.trim())).collect::<String>();
    assert_eq!(fortios(&console).policy, fortios(BLOCK).policy);
    let vdoms = format!(
        "config vdom\nedit root\nnext\nedit dmz\nnext\nend\nconfig global\nconfig system global\nset x \"a\nend\"\nend\nend\n\
         config vdom\nedit root\n{BLOCK}config firewall policy\nedit 1\nset action deny\nnext\nend\nend\n\
         config vdom\nedit dmz\n{}end\n",
        BLOCK.replace("1800", "900")
    );
    let root = fortios(&vdoms);
    assert!(
        root.policy.starts_with(&fortios(BLOCK).policy) && checked(&root).rules.len() == 1,
        "{}",
        root.policy
    );
    assert!(root.remarks.iter().any(|remark| remark.contains("dmz")), "{:?}", root.remarks);

    let dmz =
        import(Vendor::FortiOs, &vdoms, &Options { context: Some("dmz"), ..Options::default() }).unwrap();
    assert_eq!(checked(&dmz).session_ttl.default, Some(Ttl::Seconds(900)));
    assert!(
        import(Vendor::FortiOs, &vdoms, &Options { context: Some("lab"), ..Options::default() })
            .unwrap_err()
            .help
            .unwrap()
            .contains("root, dmz")
    );
}

/// Fails if the FortiOS default of 3600 s is not written to the policy, or is not explained.
#[test]
fn the_vendors_default_is_written_and_said() {
    for (text, said) in [
        ("config system global\nset hostname fw\nend", "FortiOS default session timeout of 3600 s"),
        ("config system session-ttl\nset default 0\nend", "Line 2: `set default 0`"),
    ] {
        let imported = fortios(text);
        assert_eq!(checked(&imported).session_ttl.default, Some(Ttl::Seconds(3600)));
        assert!(imported.remarks[0].contains("only the timeouts"), "{:?}", imported.remarks);
        assert!(imported.remarks[1].contains(said), "{:?}", imported.remarks);
    }
    let bad = fortios(
        "config system session-ttl\nconfig port\nedit 9\nset protocol 1\nset start-port 5\nset end-port 6\nnext\nend\nend",
    );
    assert_eq!(lines(&bad), [3, 4, 5, 6], "{:#?}", bad.not_taken);
    assert!(bad.findings[0].reason.contains("port entry 9") && !bad.is_complete(), "{:?}", bad.findings);
}

/// Fails if a service's timeout is silently lost when the file has no policies.
#[test]
fn timeouts_of_services_that_are_not_taken_are_named() {
    let rest = "config firewall service custom\nedit db\nset session-ttl 7200\nnext\nedit web\nset session-ttl 0\nnext\nend";
    let imported = fortios(&format!("{BLOCK}{rest}"));
    let named = |word: &str| imported.findings.iter().filter(|finding| finding.reason.contains(word)).count();
    assert_eq!(named("inactivity_timeout"), 1, "{:?}", imported.findings);
}
