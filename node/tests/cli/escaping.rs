//! Tests that text from outside cannot control the terminal.

use super::{run_tidegate, utf8_lossy, write_temp_file};

const FILE_NAME: &str = "Büro\u{9b}2J\u{202e}.toml";
const ESCAPED_FILE_NAME: &str = r"Büro\u{9b}2J\u{202e}.toml";

/// Fails if a diagnostic, an error or a usage error prints a control character, or if JSON is altered.
#[test]
fn messages_are_escaped_and_json_is_exact() {
    let (_dir, path) = write_temp_file(FILE_NAME, "unknown = 1 # \u{202e}\n");
    let path = path.to_str().unwrap();
    let missing = format!("{path}.missing");
    for arguments in [&["policy", "check", path][..], &["policy", "check", &missing], &["version", path]] {
        let output = run_tidegate(arguments);
        let text = utf8_lossy(&output.stdout) + &utf8_lossy(&output.stderr);
        assert!(text.contains(ESCAPED_FILE_NAME) && !text.contains(['\u{9b}', '\u{202e}']), "{text:?}");
    }
    let json = utf8_lossy(&run_tidegate(&["-o", "json", "policy", "check", path]).stdout);
    assert!(json.contains(FILE_NAME), "{json:?}");
}
