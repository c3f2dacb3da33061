//! Tests the logic of `deploy/pairs/apply-policy`, with stand-ins for `ssh` and `date`. `make test-slow` runs the script
//! against real pairs.

use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use tempfile::TempDir;

/// Logs each call as `HOST STEP`, and answers from the pair's file for that step. Calls that match `$FAILING` fail.
const SSH: &str = r#"#!/bin/sh
case $* in
*--dry-run*) step=preview ;;
*cluster?status*) step=status ;;
*policy?apply*) step=apply ;;
*policy?confirm?8) step=confirm ;;
*list?show*) step=lists ;;
esac
echo "$1 $step" >>calls
eval "case '$1 $step' in $FAILING) exit 255 ;; esac"
cat "${1%?}-$step"
"#;

struct Site(TempDir);

struct Outcome {
    code: Option<i32>,
    errors: String,
    /// The calls that apply, check or confirm.
    steps: Vec<String>,
}

impl Site {
    fn new() -> Site {
        let site = Site(tempfile::tempdir().unwrap());
        for (name, text) in [("ssh", SSH), ("date", "#!/bin/sh\ncat clock\n"), ("clock", "0"), ("policy", "")]
        {
            std::fs::write(site.0.path().join(name), text).unwrap();
            std::fs::set_permissions(site.0.path().join(name), PermissionsExt::from_mode(0o755)).unwrap();
        }
        for pair in ["a", "b"] {
            site.answer(pair, "preview", json!({ "revision": 7, "unchanged": false }));
            site.answer(pair, "status", json!({ "quorum": true }));
            site.answer(pair, "apply", json!({ "revision": 8, "confirm_within_s": 119.9 }));
            site.answer(pair, "confirm", json!({}));
            site.answer(pair, "lists", json!({ "lists": [] }));
        }
        site
    }

    fn answer(&self, pair: &str, step: &str, reply: Value) {
        std::fs::write(self.0.path().join(format!("{pair}-{step}")), format!("{reply:#}\n")).unwrap();
    }

    fn deploy(&self, check: &str, failing: &str) -> Outcome {
        let directory = self.0.path();
        let output = Command::new("sh")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/pairs/apply-policy"))
            .args(["policy", "a1,a2", "b1,b2"])
            .current_dir(directory)
            .envs([("CHECK", check), ("FAILING", failing)])
            .env("PATH", format!("{}:/usr/bin:/bin", directory.display()))
            .output()
            .unwrap();
        let calls = std::fs::read_to_string(directory.join("calls")).unwrap();
        let steps =
            calls.lines().filter(|it| ["apply", "check", "confirm"].iter().any(|end| it.ends_with(end)));
        Outcome {
            code: output.status.code(),
            errors: String::from_utf8(output.stderr).unwrap(),
            steps: steps.map(str::to_owned).collect(),
        }
    }
}

#[test]
fn check_decides_between_the_last_apply_and_the_first_confirmation() {
    for (check, code, steps) in [
        ("", 0, "a1 apply, b1 apply, a1 confirm, b1 confirm"),
        ("echo check >>calls", 0, "a1 apply, b1 apply, check, a1 confirm, b1 confirm"),
        ("echo check >>calls; exit 3", 1, "a1 apply, b1 apply, check"),
    ] {
        let outcome = Site::new().deploy(check, "nothing");
        assert_eq!((outcome.code, &*outcome.steps.join(", ")), (Some(code), steps), "{}", outcome.errors);
    }
}

#[test]
fn slow_check_confirms_nothing_if_any_pair_is_about_to_expire() {
    for (pair, check_s, is_confirmed) in
        [("a", 24, true), ("a", 27, false), ("b", 27, false), ("b", 200, false)]
    {
        let site = Site::new();
        site.answer(pair, "apply", json!({ "revision": 8, "confirm_within_s": 30.0 }));
        let outcome = site.deploy(&format!("echo {check_s} >clock"), "nothing");
        let expected = if is_confirmed { (Some(0), 4) } else { (Some(1), 2) };
        assert_eq!((outcome.code, outcome.steps.len()), expected, "{}", outcome.errors);
        assert_eq!(outcome.errors.contains("raise CONFIRM_WITHIN"), !is_confirmed);
    }
}

#[test]
fn confirmation_starts_at_the_host_that_took_the_policy() {
    for (failing, code, steps) in [
        ("b1*", 0, "a1 apply, b2 apply, a1 confirm, b2 confirm"),
        ("b1?preview | b2?confirm", 0, "a1 apply, b2 apply, a1 confirm, b2 confirm, b1 confirm"),
        ("a??confirm", 1, "a1 apply, b1 apply, a1 confirm, a2 confirm, b1 confirm"),
        ("b1?apply", 1, "a1 apply, b1 apply"),
        ("b*", 1, ""),
    ] {
        let outcome = Site::new().deploy("", failing);
        assert_eq!((outcome.code, &*outcome.steps.join(", ")), (Some(code), steps), "{}", outcome.errors);
    }
}

#[test]
fn only_a_declared_list_that_is_empty_on_some_pairs_gets_a_warning() {
    let site = Site::new();
    for (pair, counts) in [("a", [5, 5, 0, 5]), ("b", [0, 6, 0, 0])] {
        let lists = ["scanners", "feed", "unused", "undeclared"].into_iter().zip(counts).map(|(name, count)| {
            json!({ "name": name, "in_policy": name != "undeclared", "entries": count, "stale": [] })
        });
        site.answer(pair, "lists", json!({ "lists": lists.collect::<Value>() }));
    }
    let Outcome { code, errors, .. } = site.deploy("", "nothing");
    assert_eq!((code, errors.lines().count()), (Some(0), 1), "{errors}");
    assert!(errors.contains("list scanners ") && errors.ends_with(": b1,b2\n"), "{errors}");
}
