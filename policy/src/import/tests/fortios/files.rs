//! FortiOS: input formats, including saved files, console transcripts and malformed text.

use super::device::{policies, *};
use super::*;

fn office() -> String {
    device(&[
        table("firewall addrgrp", &["both; member staff server"]),
        table("firewall ippool", &["out; startip 192.0.2.40; endip 192.0.2.41"]),
        table(
            "firewall vip",
            &["web; extip 192.0.2.10; extintf wan; mappedip 10.0.2.10; portforward enable; extport 80"],
        ),
        policies(&[
            "lan wan both all SSH; comments ''",
            "lan wan all all ALL; accept; nat enable; ippool enable; poolname out",
            "wan dmz all web HTTP; accept; comments \"two\nlines\"",
        ]),
    ])
}

/// Fails if console prompts, line endings or an enclosing VDOM change the result, or if a line is not
/// accounted for.
#[test]
fn the_form_of_a_text_changes_nothing() {
    let text = office().replace("two\nlines", "one line");
    let plain = fortios(&text);
    assert_eq!((lines(&plain), plain.lines_taken as usize), (vec![], text.lines().count() - 1));
    let (head, body) = text.split_once('\n').unwrap();
    let console = body
        .lines()
        .map(|line| format!("fw (policy) # {}\nfw (policy) #\n", line.trim()))
        .collect::<String>();
    let (interfaces, rest) = body.split_at(body.find("config firewall address").unwrap());
    let other = policies(&["any any all all ALL; accept"]);
    for form in [
        text.replace('\n', "\r\n"),
        text.replace("    next\nend", "end").replace('\n', "\n\n"),
        text.replace("    edit 2", "--More-- \r         \r    edit 2"),
        format!("{head}\n{console}"),
        text.replace(
            "config firewall policy",
            "fw # config firewall policy\nfw (policy) # show\nconfig firewall policy",
        ) + "fw (policy) #",
        format!(
            "{head}\nconfig global\n{interfaces}end\nconfig vdom\nedit lab\n{other}end\nconfig vdom\nedit root\n{rest}end\n"
        ),
    ] {
        assert_eq!(fortios(&form).policy, plain.policy, "{form}");
    }
}

/// Fails if later commands do not modify the entries that earlier commands created.
#[test]
fn commands_are_followed() {
    let after = |commands: &str| {
        Firewall::new(&format!("{}config firewall policy\n{commands}\nend\n", office()), &Options::default())
    };
    after("").assert(&["lan wan host client 80"], &["lan wan host client 22"]);
    after("move 1 after 2").assert(&["lan wan host client 22"], &[]);
    after("delete 1").assert(&["lan wan host client 22"], &[]);
    after("edit 1\nappend service HTTP\nnext")
        .assert(&[], &["lan wan host client 22", "lan wan host client 80"]);
    after("edit 2\nunset action\nnext").assert(&[], &["lan wan host client 80"]);
}

/// Fails if malformed input, which may have lost a deny, is imported, or if the error has no line number or
/// suggested fix.
#[test]
fn a_broken_text_gets_its_place_and_the_remedy() {
    for (old, new, at, said) in [
        ("set service \"SSH\"", "set service \"SSH", "set service \"SSH", "missing closing quote"),
        ("set service \"SSH\"", "set service \"FTP\"\n\"SSH\"", "\"SSH\"", "unsupported command"),
        ("set service \"SSH\"", "set service", "set service", "no value"),
        ("set service \"SSH\"", "next\nset service SSH", "set service SSH", "outside an `edit` block"),
        ("set service \"SSH\"", "set status of", "set status of", "invalid value"),
        ("next\n    edit 2", "\nedit 2", "edit 2", "missing `next`"),
        ("    edit 2", "end\nedit 2", "edit 2", "outside a `config` block"),
        ("end\nconfig firewall policy", "config firewall policy", "config firewall policy", "nested inside"),
        ("lines\"\n    next\nend\n", "lines\"\nset logtraffic all\n", "set logtraffic all", "ends inside"),
        ("member staff server", "member staff both", "edit both", "contains itself"),
    ] {
        assert!(office().contains(old), "{old}");
        let text = office().replace(old, new);
        let refusal = import(Vendor::FortiOs, &text, &Options::default()).expect_err(new);
        assert!(refusal.message.contains(said) && refusal.help.is_some(), "{refusal:?}");
        assert_eq!(text.lines().nth(refusal.line as usize - 1).map(str::trim), Some(at), "{refusal:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if substituted values make the importer panic or produce an invalid policy.
    #[test]
    fn whatever_is_imported_can_be_put_in_force(
        edits in prop::collection::vec((any::<prop::sample::Index>(), prop::sample::select(&VALUES[..])), 1..6),
    ) {
        let mut lines: Vec<String> = office().lines().map(str::to_owned).collect();
        for (place, value) in edits {
            let line = place.get_mut(&mut lines);
            let kept = if line.trim().starts_with("set") { 2 } else { 1 };
            *line = format!("{} {value}", line.split_whitespace().take(kept).collect::<Vec<_>>().join(" "));
        }
        if let Ok(imported) = import(Vendor::FortiOs, &lines.join("\n"), &Options::default()) {
            checked(&imported);
        }
    }
}

const VALUES: [&str; 16] = [
    "any",
    "all",
    "none",
    "0",
    "65535",
    "0-65535",
    "enable",
    "0.0.0.0",
    "255.255.255.255",
    "192.0.2.1",
    "10.0.0.0-10.255.255.255",
    "::/0",
    "\"ä b\"",
    "web staff",
    "wan lan",
    "group",
];
