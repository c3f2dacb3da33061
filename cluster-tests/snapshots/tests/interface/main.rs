//! The parts of the released interface that are read from the source files. The other snapshot tests are in the crates that
//! own the data: `make snapshots` runs all of them.

mod json;
mod literals;
mod source;

use tidegate_snapshots::Snapshot;

#[test]
fn snapshot_of_http_routes() {
    let mut snapshot = Snapshot::new("http-routes");
    for route in source::api_routes() {
        snapshot.add(&route.path, format!("{}/{}", route.client, route.method));
    }
    for file in source::files().iter().filter(|file| file.text.contains("Router::new()")) {
        for path in source::between(&file.text, ".route(", ",").filter_map(|it| it.trim().strip_prefix("\"/"))
        {
            let server = if file.path.starts_with("node/probe") { "probe" } else { "metrics" };
            if !path.starts_with("v1/test/") {
                snapshot.add(format!("/{}", path.trim_end_matches('"')), format!("{server}/GET"));
            }
        }
    }
    snapshot.check();
}

#[test]
fn snapshot_of_alerts() {
    let mut snapshot = Snapshot::new("alerts");
    let mut page = String::new();
    for rule in source::read("deploy/prometheus/alerts.yml").split("- alert: ").skip(1) {
        let severity =
            rule.split_once("severity: ").unwrap().1.split(|c: char| !c.is_alphabetic()).next().unwrap();
        let name = rule.lines().next().unwrap();
        snapshot.add(name, severity);
        let delay = source::between(rule, " for: ", "\n")
            .next()
            .map_or("at once".to_owned(), |it| format!("after {it}"));
        let description = source::between(rule, "description: \"", " See docs/").next().unwrap();
        let advice: Vec<_> = source::between(rule, "## ", "\n").collect();
        page += &format!("## {name}\n\n`{severity}`, {delay}. {description}\n{}\n\n", advice.join("\n"));
    }
    snapshot.check();
    tidegate_snapshots::manual::check_page("operating/alerts.md", [("alerts", page)]);
}

/// A daemon looks up the maps and programs of the previous release by name.
#[test]
fn snapshot_of_bpf_names() {
    let mut snapshot = Snapshot::new("bpf");
    for path in source::paths("dataplane/xdp/bpf").into_iter().filter(|path| !path.ends_with(".rs")) {
        let text = source::read(&path);
        for line in text.lines().filter_map(|line| line.strip_suffix(" SEC(\".maps\");")) {
            snapshot.add("maps", line.rsplit(' ').next().unwrap());
        }
        for rest in text.split("\nSEC(\"").skip(1) {
            let declaration = rest.split_once(')').unwrap().1.replace("BPF_PROG(", "");
            let declaration = declaration.split(['(', ',']).next().unwrap();
            snapshot.add("programs", declaration.split_whitespace().last().unwrap());
        }
    }
    snapshot.check();
}
