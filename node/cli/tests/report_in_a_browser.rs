//! The page of a drill's report, in a real browser: it fits a phone, has its style, and names in it are text.

use std::process::{Command, Output, Stdio};
use tidegate_cli::drill::render::html;

/// Names of Chromium in different distributions.
const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

const SAMPLES: [&str; 4] = [
    include_str!("../src/drill/render/samples/kill-active-passed.json"),
    include_str!("../src/drill/render/samples/sync-cut-failed.json"),
    include_str!("../src/drill/render/samples/freeze-active-inconclusive.json"),
    include_str!("../src/drill/render/samples/hostile.json"),
];

/// Measures each frame, and leaves nothing but the results in the page.
const MEASURE: &str = "<script>onload = () => {
    const results = [...document.querySelectorAll('iframe')].map(frame => {
        const page = frame.contentDocument, root = page.documentElement;
        const foreign = page.querySelectorAll('script, img, a, b, link').length;
        const styled = getComputedStyle(page.querySelector('svg')).marginLeft;
        return `width ${root.scrollWidth} of ${root.clientWidth}, foreign ${foreign}, styled ${styled}, title ${page.title.length > 0}`;
    });
    document.body.textContent = results.join('\\n');
}</script>";

/// `None`: there is no such program.
fn dump(browser: &str, page: &std::path::Path) -> Option<Output> {
    let profile = page.with_extension("profile");
    // Root has no sandbox. No name resolves, so the browser calls nobody on its own account either.
    let output = Command::new("timeout")
        .args([
            "120",
            browser,
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
        ])
        .args(["--host-resolver-rules=MAP * ~NOTFOUND", "--hide-scrollbars", "--dump-dom"])
        .arg(format!("--user-data-dir={}", profile.display()))
        .arg(format!("file://{}", page.display()))
        .stdin(Stdio::null())
        .output()
        .expect("`timeout` starts");
    (output.status.code() != Some(127)).then_some(output)
}

#[test]
#[ignore = "needs Chromium: run `make test-browser`"]
fn a_phone_shows_the_report_without_scrolling_sideways() {
    // Red without `overflow-wrap`, with a wrong hash of the style sheet, and with a name that is not escaped.
    let frame = |json: &&str| {
        let page = html(&serde_json::from_str(json).expect("the sample is a report"));
        let page = page.replace('&', "&amp;").replace('"', "&quot;");
        format!("<iframe style=\"width: 360px; border: 0\" srcdoc=\"{page}\"></iframe>\n")
    };
    let frames: String = SAMPLES.iter().map(frame).collect();
    let dir = std::env::temp_dir().join(format!("tidegate-report-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let page = dir.join("reports.html");
    std::fs::write(&page, format!("<!DOCTYPE html><meta charset=\"utf-8\"><body>{frames}{MEASURE}")).unwrap();
    let output = BROWSERS.iter().find_map(|browser| dump(browser, &page));
    std::fs::remove_dir_all(&dir).unwrap();

    let output = output.expect("Chromium is missing: run `make test-browser`, which installs it");
    let [dom, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    let good = "width 360 of 360, foreign 0, styled 112px, title true";
    assert_eq!(dom.matches(good).count(), SAMPLES.len(), "{dom}\n{errors}");
}
