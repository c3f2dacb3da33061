//! Tests the hiding and sealing of password hashes in exported policy text, and their restoration.

use super::gateway::HASH;
use crate::hidden::{hide, hide_in_lines, reveal, seal, unseal};

fn text(ann: &str, bob: &str) -> String {
    format!(
        "# password = \"of nobody\"\r\n[[user]]\nname = \"ann\"\npassword = {ann}  # old\ngroup = \"a\"\n\
         [[user]]\npassword = {bob}\nname = \"bob\"\n"
    )
}

fn other() -> String {
    HASH.replace("m=19456", "m=9216")
}

/// Fails if a hash is visible, any other text changes, or two hashes get the same placeholder.
#[test]
fn only_hashes_change() {
    let whole = text(&format!("'{HASH}'"), &format!("\"{}\"", other()));
    let shown = hide(&whole).into_owned();
    let places: Vec<&str> = shown.split("\"hidden:").skip(1).map(|rest| &rest[..9]).collect();
    let [ann, bob] = places[..] else { panic!("{shown}") };
    assert!(ann != bob && ann.ends_with('"'), "{shown}");
    assert_eq!(shown, text(&format!("\"hidden:{ann}"), &format!("\"hidden:{bob}")));
    assert_eq!(hide(&shown), shown);
    assert_eq!(hide("[tcp]\n"), "[tcp]\n");
}

/// Fails if an exported text is not restored byte for byte, or a hash is assigned to a different user.
#[test]
fn hashes_come_back_to_their_users_only() {
    let whole = text(&format!("'{HASH}'"), &format!("\"{}\"", other()));
    let shown = hide(&whole).into_owned();
    assert_eq!(reveal(&shown, "p", Some(&whole)).unwrap(), whole);
    assert_eq!(reveal(&whole, "p", None).unwrap(), whole);
    let renamed = shown.replace("\"bob\"", "\"eve\"");
    for (text, in_force) in
        [(&renamed, Some(whole.as_str())), (&shown, Some(whole.replace("$m=9216", "$m=9217").as_str()))]
    {
        let errors = reveal(text, "p", in_force).unwrap_err();
        assert!(errors.len() == 1 && errors[0].line == 7, "{errors:?}");
        assert!(errors[0].message.contains("for user `eve`") || errors[0].message.contains("for user `bob`"));
    }
    assert_eq!(reveal(&shown, "p", None).unwrap_err().len(), 2);
}

/// Fails if a line quoted from an invalid policy shows a password.
#[test]
fn quoted_lines_show_no_password() {
    let broken =
        format!("[[user]\npassword = \"{HASH}\"\nx = {{ name = \"a\", password = 'b' }}\ny = '{HASH}'\n");
    let quoted = hide_in_lines(&broken);
    assert_eq!(quoted.lines().count(), 4);
    assert!(!quoted.contains("argon2") && !quoted.contains("'b'"), "{quoted}");
    assert_eq!(hide(&broken), quoted);
}

/// Fails if a witness could read a hash, if sealing changes a hash's placeholder, or if an exported text
/// restores a value that cannot be unsealed.
#[test]
fn sealed_hashes_look_the_same_from_outside_and_come_back() {
    let back = |secret: &str| Some(secret.chars().rev().collect::<String>());
    let whole = text(&format!("\"{HASH}\""), &format!("\"{}\"", other()));
    let sealed = seal(&whole, back).into_owned();
    assert!(!sealed.contains("$argon2"), "{sealed}");
    assert_eq!(seal(&sealed, back), sealed);
    assert_eq!(hide(&sealed), hide(&whole));
    assert_eq!(reveal(&hide(&whole), "p", Some(&sealed)).unwrap(), sealed);
    assert_eq!(unseal(&sealed, back), whole);
    assert_eq!(unseal(&sealed, |_| None), sealed);
}
