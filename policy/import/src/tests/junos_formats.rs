//! Junos: the same configuration in its different text formats.

use super::*;

pub(super) const BRACES_CONFIG: &str = r#"## Last changed: 2024-05-06 07:08:09 UTC
version 21.4R3;
groups {
    log-all {
        security {
            policies {
                from-zone <*> to-zone <*> {
                    policy <*> {
                        then {
                            log {
                                session-init;
                            }
                        }
                    }
                    policy last {
                        match {
                            source-address any;
                            destination-address any;
                            application any;
                        }
                        then {
                            deny;
                        }
                    }
                }
                default-policy {
                    permit-all;
                }
            }
        }
    }
}
apply-groups log-all;
security {
    address-book {
        global {
            /* two
               servers */
            address web 192.0.2.10/32;
            address-set all {
                address web;
                inactive: address gone;
            }
        }
    }
    policies {
        from-zone a to-zone b {
            policy no-telnet {
                match {
                    source-address any;
                    destination-address any;
                    application [ junos-telnet junos-finger ];
                }
                then {
                    reject;
                }
            }
            inactive: policy open {
                match {
                    source-address any;
                    destination-address any;
                    application any;
                }
                then {
                    permit;
                }
            }
            policy web {
                match {
                    source-address any;
                    destination-address all;
                    application any; ## Warning: too much
                }
                then {
                    permit
                }
            }
        }
        default-policy {
            deny-all;
        }
    }
    zones {
        security-zone a {
            interfaces {
                ge-0/0/0.0;
            }
        }
        security-zone b;
    }
}
"#;

pub(super) const SET_CONFIG: &str = r#"
set groups log-all security policies from-zone <*> to-zone <*> policy <*> then log session-init
set groups log-all security policies from-zone <*> to-zone <*> policy last match source-address any
set groups log-all security policies from-zone <*> to-zone <*> policy last match destination-address any
set groups log-all security policies from-zone <*> to-zone <*> policy last match application any
set groups log-all security policies from-zone <*> to-zone <*> policy last then deny
set groups log-all security policies default-policy permit-all
set apply-groups log-all
set security address-book global address web 192.0.2.0/24
set security address-book global address web 192.0.2.10/32
set security address-book global address-set all address web
set security address-book global address-set all address gone
deactivate security address-book global address-set all address gone
set security policies from-zone a to-zone b policy no-telnet match source-address any
set security policies from-zone a to-zone b policy no-telnet match destination-address any
set security policies from-zone a to-zone b policy no-telnet match application junos-telnet
set security policies from-zone a to-zone b policy no-telnet match application junos-finger
set security policies from-zone a to-zone b policy no-telnet then reject
set security policies from-zone a to-zone b policy web match source-address any
set security policies from-zone a to-zone b policy web match destination-address all
set security policies from-zone a to-zone b policy web match application any
set security policies from-zone a to-zone b policy web then deny
set security policies from-zone a to-zone b policy web then permit
set security policies from-zone a to-zone b policy open match source-address any
set security policies from-zone a to-zone b policy open match destination-address any
set security policies from-zone a to-zone b policy open match application any
set security policies from-zone a to-zone b policy open then permit
deactivate security policies from-zone a to-zone b policy open
insert security policies from-zone a to-zone b policy open before policy web
set security policies from-zone a to-zone b policy mistake then permit
delete security policies from-zone a to-zone b policy mistake
set security policies default-policy deny-all
set security zones security-zone a interfaces ge-0/0/0.0
set security zones security-zone b
"#;

/// Fails if the brace and `set` formats produce different policies, or if groups are not applied.
#[test]
fn brace_and_set_formats_import_identically() {
    let (braces, set) = (import_junos(BRACES_CONFIG), import_junos(SET_CONFIG));
    assert_eq!(braces.policy, set.policy);
    let file = parse_valid_policy(&set);
    let rules: Vec<_> =
        file.rules.iter().map(|r| (&*r.name, r.action, r.is_logging_enabled, r.enabled)).collect();
    let expected = [
        ("no-telnet", Action::Reject, true, true),
        ("open", Action::Permit, false, false),
        ("web", Action::Permit, true, true),
        ("last", Action::Deny, true, true),
    ];
    assert_eq!(rules, expected);
    assert_eq!(permitted_ports(&set, ("10.0.0.9", "192.0.2.10"), &[23, 79, 80]), [80]);
    assert!(set.has_no_traffic_differences() && braces.has_no_traffic_differences());
}

/// Fails if prompts, pager lines or other terminal output change the result.
#[test]
fn pasted_terminal_sessions_are_imported() {
    let mut session = "ops@fw> show configuration | display set \r\n".to_owned();
    for (i, line) in SET_CONFIG.lines().enumerate() {
        let pager = if i == 7 { "---(more 45%)---\r                 \r" } else { "" };
        session += &format!("{pager}{line}\r\n");
    }
    session += "\r\n{primary:node0}\r\nops@fw> exit\r\n";
    assert_eq!(import_junos(&session).policy, import_junos(SET_CONFIG).policy);
    let typed =
        SET_CONFIG.lines().map(|line| format!("{{master:0}}[edit]\nops@fw# {line}\n")).collect::<String>();
    assert_eq!(
        import_junos(&format!("configure\n{typed}commit\ncommit complete\nquit")).policy,
        import_junos(SET_CONFIG).policy
    );
    let braces = format!("ops@fw> show configuration\n{BRACES_CONFIG}\n{{master:0}}\nops@fw> ");
    assert_eq!(import_junos(&braces).policy, import_junos(SET_CONFIG).policy);
    let edit = SET_CONFIG
        .replace("set security ", "top set security ")
        .replace("top set security policies from-zone a to-zone b ", "set ");
    let edit = edit.replace("deactivate security policies from-zone a to-zone b ", "deactivate ");
    let edit = edit.replace("insert security policies from-zone a to-zone b ", "insert ");
    let edit = edit.replace("delete security policies from-zone a to-zone b ", "delete ");
    let edit = edit.replace("set groups", "top set groups").replace("set apply", "top set apply");
    let edit = edit.replace("deactivate security", "top deactivate security");
    assert_eq!(
        import_junos(&format!("edit security policies from-zone a to-zone b\n{edit}")).policy,
        import_junos(SET_CONFIG).policy
    );
}

/// Fails if truncated input, or input with a command that cannot be interpreted, is partially imported.
#[test]
fn malformed_input_is_rejected_with_line_number() {
    let truncated = &BRACES_CONFIG[..BRACES_CONFIG.find("policy web").unwrap()];
    let deny = "set security policies from-zone a to-zone b policy no then deny";
    for (text, line, expected) in [
        (truncated.to_owned(), 47, "file ends"),
        (
            BRACES_CONFIG.replacen("application any;\n", "application any\n  source-address any;\n", 1),
            19,
            "missing `;`",
        ),
        (format!("{deny}\nny\n{deny}"), 2, "not a command"),
        (
            format!(
                "{deny}\nset security policies from-zone a to-zone b policy no match application x\ndelete security policies from-zone a to-zone b policy no match application [ x y ]"
            ),
            2,
            "some of these values are not set",
        ),
        (format!("{deny}\nrename security policies x to policy y"), 2, "`rename`"),
        (
            format!("{deny}\ninsert security policies from-zone a to-zone b policy no before policy x"),
            2,
            "`before` or `after` target",
        ),
        (
            format!("deactivate security policies from-zone a to-zone b policy no\n{deny}"),
            1,
            "comes before the `set` command",
        ),
        (format!("{deny} description \"x\nset security \"y\""), 1, "quote"),
        ("set from-zone a to-zone b policy p then deny".to_owned(), 1, "wrong hierarchy level"),
        ("set security policies from-zone a to-zone b polcy p then deny".to_owned(), 1, "`polcy`"),
        (
            "set security policy from-zone a to-zone b policy p then deny".to_owned(),
            1,
            "wrong hierarchy level",
        ),
        ("set security pol from-zone a to-zone b policy p then deny".to_owned(), 1, "short for `policies`"),
        ("set system host-name x".to_owned(), 0, "no `security` or `applications` hierarchy"),
        (format!("{deny}\nset groups g when time 8 to 18\nset apply-groups g"), 2, "`when`"),
        ("<rpc-reply><configuration>".to_owned(), 0, "XML"),
        ("config system global\nend".to_owned(), 0, "FortiOS"),
    ] {
        let error = junos_import_error(&text);
        assert_eq!(error.line, line, "{error:?}\n{text}");
        assert!(error.message.contains(expected), "{error:?}");
    }
}

/// Fails if an inactive value is used, or makes its statement unsupported.
#[test]
fn inactive_values_are_ignored() {
    let policy = junos_policies(&[["p", "any", "any", "x", "permit"]]);
    let set = "set applications application x protocol tcp source-port 7 destination-port 80\n";
    let braces = "applications { application x { protocol tcp; inactive: source-port 7; destination-port 80; } }
        security { policies { from-zone a to-zone b { policy p { match { source-address any; destination-address any;
        application x; } then { permit; } inactive: scheduler-name s; } } } }"
        .replace(';', ";\n");
    for text in [format!("{set}deactivate applications application x source-port\n{policy}"), braces] {
        let imported = import_junos(&text);
        assert!(imported.has_no_traffic_differences(), "{:#?}", imported.findings);
        assert_eq!(permitted_ports(&imported, ("10.0.0.9", "192.0.2.1"), &[22, 80]), [80]);
    }
}

/// Fails if a logical system's rules are mixed with those of the main system, or cannot be selected.
#[test]
fn logical_systems_are_imported_by_name() {
    let inner = junos_policies(&[["inner", "any", "any", "any", "permit"]])
        .replace("set security", "set logical-systems ls1 security");
    let text = junos_policies(&[["outer", "any", "any", "any", "permit"]]) + &inner;
    let rules = |logical_system_or_vdom| {
        let imported = import(
            Vendor::Junos,
            &text,
            &ImportOptions { logical_system_or_vdom, ..ImportOptions::default() },
        )
        .unwrap();
        (
            parse_valid_policy(&imported).rules.iter().map(|r| r.name.to_string()).collect::<Vec<_>>(),
            imported.general_remarks,
        )
    };
    let (outer, remarks) = rules(None);
    assert_eq!(outer, ["outer"]);
    assert!(remarks.iter().any(|remark| remark.contains("ls1")), "{remarks:?}");
    assert_eq!(rules(Some("ls1")).0, ["inner"]);
    let unknown = import(
        Vendor::Junos,
        &text,
        &ImportOptions { logical_system_or_vdom: Some("ls2"), ..ImportOptions::default() },
    )
    .unwrap_err();
    assert!(unknown.help.unwrap().contains("ls1"));
}

/// Fails if the first group listed does not take precedence, or if `apply-groups-except` or `${node}` is
/// ignored.
#[test]
fn apply_groups_precedence_is_respected() {
    let port = |group: &str, port: u32| {
        format!("set groups {group} applications application x protocol tcp destination-port {port}\n")
    };
    let text = port("g1", 1001)
        + &port("g2", 1002)
        + &port("node0", 1000)
        + &junos_policies(&[["p", "any", "any", "x", "permit"]]);
    let ports = |apply: &str| {
        let imported = import_junos(&format!("{text}{apply}"));
        (
            permitted_ports(&imported, ("10.0.0.9", "192.0.2.1"), &[1000, 1001, 1002, 1003]),
            imported.general_remarks.len(),
        )
    };
    // One remark is about IPv6, and one about SSH.
    let remarks = 2;
    assert_eq!(ports("set apply-groups [ g1 g2 ]"), (vec![1001], remarks));
    assert_eq!(ports("set apply-groups g2\nset apply-groups g1"), (vec![1002], remarks));
    assert_eq!(ports("set apply-groups g1\nset applications apply-groups g2"), (vec![1002], remarks));
    assert_eq!(
        ports("set apply-groups [ g1 g2 ]\nset applications apply-groups-except g1"),
        (vec![1002], remarks)
    );
    assert_eq!(ports("set apply-groups \"${node}\""), (vec![1000], remarks + 1));
    assert_eq!(
        ports("set apply-groups g1\nset applications application x destination-port 1003"),
        (vec![1003], remarks)
    );
    assert_eq!(ports("set apply-groups g1\ndeactivate apply-groups g1"), (vec![], remarks));
}
