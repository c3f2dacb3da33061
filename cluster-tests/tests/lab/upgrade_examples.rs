//! Feeds the manual's policy examples to the binary of the previous release, to find policy keys and values that
//! do not record the cluster format that they need.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tidegate_policy::check;
use tidegate_policy::keys::NEW_KEYS_FORMAT;
use tidegate_sync::format::Format;

use crate::upgrade::{newest_format_policy, release_binaries};

const _: () = assert!(
    NEW_KEYS_FORMAT > Format::PREVIOUS.0,
    "every member knows the marked policy keys: delete the uses of NEW_KEYS_FORMAT, and raise it"
);

fn files_under(path: PathBuf) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path];
    }
    fs::read_dir(path).unwrap().flat_map(|entry| files_under(entry.unwrap().path())).collect()
}

/// Returns the location and text of every example file, and of every TOML block in the manual.
fn toml_examples() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut examples = Vec::new();
    for path in ["README.md", "docs", "deploy/examples", "deploy/namespaces"]
        .iter()
        .flat_map(|it| files_under(root.join(it)))
    {
        let name = path.strip_prefix(&root).unwrap().display().to_string();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("toml") => examples.push((name, fs::read_to_string(&path).unwrap())),
            Some("md") => {
                let page = fs::read_to_string(&path).unwrap();
                let mut lines = page.lines().map(str::trim).zip(1_u32..);
                while let Some((_, number)) = lines.find(|(line, _)| *line == "```toml") {
                    let block = lines.by_ref().map(|(line, _)| line).take_while(|line| *line != "```");
                    examples.push((format!("{name}:{number}"), block.collect::<Vec<_>>().join("\n") + "\n"));
                }
            }
            _ => {}
        }
    }
    examples
}

/// Appends a `[[zone]]` for each zone that a policy fragment uses but does not declare.
fn with_missing_zones(mut text: String) -> String {
    let errors = check(&text, "example").errors;
    let zones: BTreeSet<&str> = errors
        .iter()
        .filter_map(|error| {
            ["no zone `", "needs the zone `"].iter().find_map(|it| error.message.split_once(it))
        })
        .filter_map(|(_, rest)| rest.split('`').next())
        .collect();
    for zone in zones {
        text.push_str(&format!("[[zone]]\nname = \"{zone}\"\nservices = []\n"));
    }
    text
}

mod two_releases {
    use super::*;

    /// Fails if the previous release rejects an example that this release would let a mixed cluster commit. The older
    /// member would then keep its previous policy, and forward nothing after a restart.
    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn members_of_two_releases_agree_on_policy_examples() {
        let [older, _] = release_binaries();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("policy.toml");
        let (mut accepted, mut rejected, mut gaps) = (0, 0, Vec::new());
        let newest = ("the newest keys".to_owned(), newest_format_policy());
        for (location, text) in toml_examples().into_iter().chain([newest]) {
            let text = with_missing_zones(text);
            // This skips node configurations, and fragments that lack more than their zones.
            let Some(policy) = check(&text, &location).parsed_policy else { continue };
            fs::write(&file, &text).unwrap();
            let output = Command::new(&older).args(["policy", "check"]).arg(&file).output().unwrap();
            match output.status.code() {
                Some(0) => accepted += 1,
                Some(2) if policy.key_needing_newest_format.is_some() => rejected += 1,
                _ => gaps.push(format!(
                    "{location} needs no new format, but the previous release rejects it:\n{}{}",
                    String::from_utf8_lossy(&output.stdout),
                    String::from_utf8_lossy(&output.stderr)
                )),
            }
        }
        assert!(gaps.is_empty(), "{}", gaps.join("\n"));
        assert!(accepted + rejected >= 30, "only {accepted} + {rejected} examples are complete policies");
        assert!(rejected > 0, "no example uses the new format");
    }
}
