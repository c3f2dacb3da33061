//! Password hashes in texts that leave the process, and their way back.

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

/// Goes red when a hash is shown, anything else changes, or two hashes look alike.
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

/// Goes red when an exported text does not come back byte for byte, or a hash goes to another user.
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

/// Goes red when a line that is quoted from a text with errors shows a password.
#[test]
fn quoted_lines_show_no_password() {
    let broken =
        format!("[[user]\npassword = \"{HASH}\"\nx = {{ name = \"a\", password = 'b' }}\ny = '{HASH}'\n");
    let quoted = hide_in_lines(&broken);
    assert_eq!(quoted.lines().count(), 4);
    assert!(!quoted.contains("argon2") && !quoted.contains("'b'"), "{quoted}");
    assert_eq!(hide(&broken), quoted);
}

/// Goes red when a hash is left readable for a witness, a sealed one shows as another than before, or an exported text
/// brings back what cannot be opened.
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
