//! The generated parts of the manual. Each lies between `<!-- generated:NAME -->` and `<!-- end -->`.

use std::fmt::Display;
use std::path::Path;

const NOTICE: &str =
    "<!-- `make snapshots` generates the marked parts of this page. Do not edit them here. -->\n";
const START: &str = "<!-- generated:";
const END: &str = "<!-- end -->";

/// Compares the generated parts of a page under `docs/` with `parts`, or rewrites them if `TIDEGATE_RECORD` is set.
///
/// # Panics
/// Panics if the page is stale, or if its markers do not match `parts`.
pub fn check_page(page: &str, parts: impl IntoIterator<Item = (impl Display, String)>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page);
    let committed = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{page}: {error}"));
    let mut text = format!("{NOTICE}{}", committed.trim_start_matches(NOTICE));
    let mut count = 0;
    for (name, content) in parts {
        let marker = format!("{START}{name} -->\n");
        let start =
            text.find(&marker).unwrap_or_else(|| panic!("add to {page}:\n{marker}{END}")) + marker.len();
        let length = text[start..].find(END).unwrap_or_else(|| panic!("{page}: {name} has no {END}"));
        text.replace_range(start..start + length, &format!("{}\n", content.trim()));
        count += 1;
    }
    assert_eq!(text.matches(START).count(), count, "{page} marks a part that is not generated");
    if std::env::var_os("TIDEGATE_RECORD").is_some() {
        std::fs::write(path, text).expect("the page is writable");
    } else {
        assert!(text == committed, "{page} is stale: run `make snapshots`");
    }
}

/// Formats a Markdown table.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let header = format!("| {} |\n|{}\n", headings.join(" | "), "---|".repeat(N));
    let format_cell =
        |cell: String| cell.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    rows.into_iter().fold(header, |text, row| text + &format!("| {} |\n", row.map(format_cell).join(" | ")))
}
