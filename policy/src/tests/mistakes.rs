//! Tests common mistakes in policy files. Each mistake gets a suggested fix and does not hide other errors.

use super::diagnostics::{PERMIT_ALL_RULE, TWO_ZONES};
use super::*;
use crate::{Diagnostic, check_committed_policy};

/// Returns the location, message and suggestion of each error.
fn errors(text: &str) -> Vec<String> {
    let describe = |d: &Diagnostic| {
        format!("{}:{} {} | {}", d.line, d.column, d.message, d.suggestion.as_deref().unwrap_or("-"))
    };
    check(text, "p").errors.iter().map(describe).collect()
}

/// Fails if a syntax error hides other errors, or is reported twice.
#[test]
fn syntax_errors_do_not_hide_other_errors() {
    let text = "[timeouts]\ntcp = 30m\nudp = 0\n[zone]\nname = \"a\",\nservices = []\n\
                [zone]\nname = \u{201c}b\u{201d}\nservices = []\n[[rule]]\n\
                name = \"r\"\nfrom = \"a\"\nto = \"b\"\nsource = any\ndestination = \"any\"\napplication = \"htp\"\n\
                action = \"permit\"\nlog = yes\n[timeouts]\nicmp = 5\n";
    assert_eq!(
        errors(text),
        [
            "2:7 `30m` is not a valid number | times are in seconds: write 1800",
            "3:7 `udp` in [timeouts] is `0`, which is out of range: expected an integer from 1 to 2764800 | \
             the nearest allowed value is 1",
            "4:1 `[zone]` needs double brackets, because it is an array of tables | write each entry as \
             [[zone]]",
            "5:11 unexpected comma at the end of the line | remove the comma",
            "8:8 typographic quotes and backticks are not valid in TOML | write \"b\"",
            "14:10 `any` is an unquoted string | write \"any\"",
            "16:15 there is no application `htp` | did you mean \"http\"?",
            "18:7 `yes` is not a TOML boolean | write true",
            "19:1 [timeouts] is already defined on line 1 | move these keys to the first definition, and \
             remove this header",
        ]
    );
}

/// Fails if a value that could not be parsed is also reported as missing.
#[test]
fn unparsable_value_is_not_reported_missing() {
    let text = format!("{TWO_ZONES}{PERMIT_ALL_RULE}").replace("name = \"b\"", "name \"b\" \"c\"");
    let found = errors(&text);
    assert!(found.len() == 1 && found[0].starts_with("5:"), "{found:?}");
}

/// Fails if a header with single instead of double brackets hides the errors in its table.
#[test]
fn single_bracket_table_is_still_checked() {
    let found = errors("[zone]\nname = \"a b\"\nservices = []\n");
    assert!(found.len() == 2 && found[0].ends_with("write each entry as [[zone]]"), "{found:?}");
}

/// Fails if an address in another product's notation gets no suggested fix, in an address set or in a rule.
#[test]
fn foreign_address_notations_get_suggestions() {
    for (input, help) in [
        ("192.0.2.0/33", "the prefix length can be at most /32"),
        ("[2001:db8::7]:443", "remove the port (ports belong in an application): write 2001:db8::7"),
        ("192.0.2.0/255.255.255.240", "write 192.0.2.0/28"),
        ("192.0.2.1-192.0.2.2", "write the range as prefixes: \"192.0.2.1/32\", \"192.0.2.2/32\""),
        ("192.000.002.000/28", "remove the leading zeros: write 192.0.2.0/28"),
    ] {
        let expected =
            format!("{} is not an address or a prefix | {help}", crate::location::quote_for_message(input));
        let rule = PERMIT_ALL_RULE.replace("source = \"any\"", &format!("source = {input:?}"));
        assert_eq!(errors(&format!("{TWO_ZONES}{rule}")), [format!("11:10 {expected}")]);
        let set = format!("[[address_set]]\nname = \"s\"\nprefixes = [{input:?}]\n");
        assert_eq!(errors(&set), [format!("3:13 {expected}")]);
    }
}

/// Fails if an empty file, such as a full disk leaves behind, is accepted. Also fails if an upgraded node
/// rejects a policy that was committed under an earlier release.
#[test]
fn committed_policy_downgrades_new_errors_to_warnings() {
    let with_leading_zeros =
        format!("{TWO_ZONES}{}", PERMIT_ALL_RULE.replace("\"any\"\nd", "\"192.000.002.000/28\"\nd"));
    for (text, expected) in
        [("", "the file is empty"), (" \n", "the file is empty"), (&with_leading_zeros, "is not an address")]
    {
        let found = errors(text);
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
        let committed = check_committed_policy(text, "p");
        assert!(
            committed.parsed_policy.is_some() && committed.warnings[0].message.contains(expected),
            "{:?}",
            committed.errors
        );
    }
    assert!(check("# nothing may pass\n", "p").parsed_policy.is_some());
}

/// Fails if a file in another format gets an error for each line instead of one error about the format.
#[test]
fn other_file_formats_are_detected() {
    for (text, expected) in [
        ("set security zones security-zone a\n", "policy import"),
        ("#config-version=FGT\nconfig system global\n", "policy import"),
        ("system {\n    host-name a;\n}\n", "policy import"),
        ("{\n  \"zone\": []\n}\n", "JSON"),
    ] {
        let found = errors(text);
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}

/// Fails if `0.0.0.0` or `::`, which matches no host but is easily mistaken for `any`, causes no warning.
#[test]
fn unspecified_address_causes_warning() {
    let warnings = |source: &str| {
        let text = format!("{TWO_ZONES}{PERMIT_ALL_RULE}").replacen(
            "source = \"any\"",
            &format!("source = \"{source}\""),
            1,
        );
        let report = check(&text, "p");
        assert!(report.errors.is_empty(), "{:?}", report.errors);
        report.warnings.iter().filter(|d| d.message.contains("matches no host")).count()
    };
    assert_eq!(["0.0.0.0", "::", "0.0.0.0/0", "any"].map(warnings), [1, 1, 0, 0]);
}
