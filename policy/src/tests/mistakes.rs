//! Tests common mistakes in policy files. Each mistake gets a suggested fix and does not hide other errors.

use super::diagnostics::{ALL, PAIR};
use super::*;
use crate::{Diagnostic, check_agreed};

/// Returns the location, message and suggestion of each error.
fn said(text: &str) -> Vec<String> {
    let one = |d: &Diagnostic| {
        format!("{}:{} {} | {}", d.line, d.column, d.message, d.suggestion.as_deref().unwrap_or("-"))
    };
    check(text, "p").errors.iter().map(one).collect()
}

/// Fails if a syntax error hides other errors, or is reported twice.
#[test]
fn a_mistake_in_toml_does_not_hide_the_rest() {
    let text = "[timeouts]\ntcp = 30m\nudp = 0\n[zone]\nname = \"a\",\n[zone]\nname = \u{201c}b\u{201d}\n[[rule]]\n\
                name = \"r\"\nfrom = \"a\"\nto = \"b\"\nsource = any\ndestination = \"any\"\napplication = \"htp\"\n\
                action = \"permit\"\nlog = yes\n[timeouts]\nicmp = 5\n";
    assert_eq!(
        said(text),
        [
            "2:7 `30m` is not a valid number | times are in seconds: write 1800",
            "3:7 `udp` in [timeouts] is `0`, which is out of range: expected an integer from 1 to 2764800 | \
             the nearest allowed value is 1",
            "4:1 `[zone]` needs double brackets, because it is an array of tables | write each entry as \
             [[zone]]",
            "5:11 unexpected comma at the end of the line | remove the comma",
            "7:8 typographic quotes and backticks are not valid in TOML | write \"b\"",
            "12:10 `any` is an unquoted string | write \"any\"",
            "14:15 there is no application `htp` | did you mean \"http\"?",
            "16:7 `yes` is not a TOML boolean | write true",
            "17:1 [timeouts] is already defined on line 1 | move these keys to the first definition, and \
             remove this header",
        ]
    );
}

/// Fails if a value that could not be parsed is also reported as missing.
#[test]
fn what_could_not_be_read_is_not_called_missing() {
    let text = format!("{PAIR}{ALL}").replace("name = \"b\"", "name \"b\" \"c\"");
    let found = said(&text);
    assert!(found.len() == 1 && found[0].starts_with("4:"), "{found:?}");
}

/// Fails if a header with single instead of double brackets hides the errors in its table.
#[test]
fn a_single_table_is_looked_into() {
    let found = said("[zone]\nname = \"a b\"\n");
    assert!(found.len() == 2 && found[0].ends_with("write each entry as [[zone]]"), "{found:?}");
}

/// Fails if an address in another product's notation gets no suggested fix, in an address set or in a rule.
#[test]
fn addresses_get_their_remedy() {
    for (written, help) in [
        ("192.0.2.0/33", "the prefix length can be at most /32"),
        ("[2001:db8::7]:443", "remove the port (ports belong in an application): write 2001:db8::7"),
        ("192.0.2.0/255.255.255.240", "write 192.0.2.0/28"),
        ("192.0.2.1-192.0.2.2", "write the range as prefixes: \"192.0.2.1/32\", \"192.0.2.2/32\""),
        ("192.000.002.000/28", "remove the leading zeros: write 192.0.2.0/28"),
    ] {
        let says = format!("{} is not an address or a prefix | {help}", crate::place::quote(written));
        let rule = ALL.replace("source = \"any\"", &format!("source = {written:?}"));
        assert_eq!(said(&format!("{PAIR}{rule}")), [format!("9:10 {says}")]);
        let set = format!("[[address_set]]\nname = \"s\"\nprefixes = [{written:?}]\n");
        assert_eq!(said(&set), [format!("3:13 {says}")]);
    }
}

/// Fails if an empty file, such as a full disk leaves behind, is accepted. Also fails if an upgraded node
/// rejects a policy that was committed under an earlier release.
#[test]
fn what_earlier_releases_took_is_refused_only_when_new() {
    let zeros = format!("{PAIR}{}", ALL.replace("\"any\"\nd", "\"192.000.002.000/28\"\nd"));
    for (text, says) in
        [("", "the file is empty"), (" \n", "the file is empty"), (&zeros, "is not an address")]
    {
        let found = said(text);
        assert!(found.len() == 1 && found[0].contains(says), "{found:?}");
        let agreed = check_agreed(text, "p");
        assert!(agreed.file.is_some() && agreed.warnings[0].message.contains(says), "{:?}", agreed.errors);
    }
    assert!(check("# nothing may pass\n", "p").file.is_some());
}

/// Fails if a file in another format gets an error for each line instead of one error about the format.
#[test]
fn other_formats_are_named() {
    for (text, says) in [
        ("set security zones security-zone a\n", "policy import"),
        ("#config-version=FGT\nconfig system global\n", "policy import"),
        ("system {\n    host-name a;\n}\n", "policy import"),
        ("{\n  \"zone\": []\n}\n", "JSON"),
    ] {
        let found = said(text);
        assert!(found.len() == 1 && found[0].contains(says), "{found:?}");
    }
}

/// Fails if `0.0.0.0` or `::`, which matches no host but is easily mistaken for `any`, causes no warning.
#[test]
fn an_address_of_zeros_is_told_from_any() {
    let warnings = |source: &str| {
        let text = format!("{PAIR}{ALL}").replacen("source = \"any\"", &format!("source = \"{source}\""), 1);
        let report = check(&text, "p");
        assert!(report.errors.is_empty(), "{:?}", report.errors);
        report.warnings.iter().filter(|d| d.message.contains("matches no host")).count()
    };
    assert_eq!(["0.0.0.0", "::", "0.0.0.0/0", "any"].map(warnings), [1, 1, 0, 0]);
}
