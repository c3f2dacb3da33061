//! Compares the key tables and their JSON Schemas with what the parsers do.

use crate::CONFIG_KEYS;
use crate::snapshots::all_tables;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tidegate_policy::POLICY_KEYS;
use tidegate_policy::keys::{IfAbsent, Key, TableKeys, json_schema};

/// Has every table, with as few keys as possible.
const POLICY: &str = r#"
timeouts = {}
tcp = {}
mss = {}
log = {}
replication = {}
limits = {}
session_ttl.port = [{ id = 1 }]
aging.early = [{ protocol = "udp", cutoff = "5s" }]
limit = [{ name = "a", new_per_source = "5/s", bandwidth_per_source = {}, bandwidth = {} }]
group = [{ id = 1, addresses = { a = "192.0.2.254" }, monitors = [{ port = "a" }] }]
uplink = [{ name = "a", interface = "a", gateway = "192.0.2.1" }]
virtual_service = [{ name = "a", address = "192.0.2.254", application = "dns" }]
nat_pool = [{ name = "a", addresses = "192.0.2.8" }]
source_nat = [{ name = "a", address = "a" }]
nat64 = [{ name = "a", from = "a" }]
destination_nat = [{ name = "a", destination = "192.0.2.9", protocol = "tcp", address = "10.0.0.9" }]
static_nat = [{ name = "a", zone = "a", outside = "192.0.2.10", inside = "10.0.0.10" }]
gateway = { group = 1, certificate = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n" }
auth_group = [{ name = "a", pool = "100.64.0.0/16", targets = "any", dns = "10.0.0.53" }]
user = [{ name = "a", group = "a", password = "hidden:1a2b3c4d" }]
radius = [{ server = "10.0.0.5" }]
zone = [{ name = "a", services = [{ service = "ssh", source = "any" }] }, { name = "tunnel" }]
address_set = [{ name = "a", prefixes = "10.0.0.0/8" }]
address_list = [{ name = "b" }]
application = [{ name = "a", term = [{ protocol = "tcp" }] }, { name = "b", protocol = "icmp" }]
schedule = [{ name = "a", time_zone = "UTC", weekly = "mon 08:00-18:00" }]
rule = [{ name = "a", from = "a", to = "a", source = "a", destination = "a", application = "a", action = "permit" }]
[wireguard]
group = 1
public_key = "k3Jd0Wq7Zr1xY5cVb8nM2aLs6TfHg9PuE4oRi0tNw1A="
peer = [{ name = "a", allowed = "10.98.0.7", public_key = "l3Jd0Wq7Zr1xY5cVb8nM2aLs6TfHg9PuE4oRi0tNw1A=" }]
"#;

const CONFIG: &str = r#"
node = {}
cluster = {}
workers = {}
table = {}
frames = {}
fragments = {}
express = {}
control = {}
drill = {}
group.notify.command = ["/bin/true"]
gateway.key = "/key"
port = [{ name = "a", zone = "a", interface = "a" }, { name = "b", zone = "b", interface = "b" }]
multicast = [{ group = "239.1.2.3", in = "b", out = "a" }]
metrics.listen = "127.0.0.1:9477"
log = { syslog = [{ server = "192.0.2.9:514" }], ipfix = [{ collector = "192.0.2.9:4739" }] }
ready.file = "/run/ready"
"#;

struct FileKind {
    keys: TableKeys,
    sample: &'static str,
    /// Returns the meaning of a valid file, or the errors.
    parse: fn(String) -> Result<Box<dyn std::fmt::Debug>, String>,
}

const FILE_KINDS: [FileKind; 2] = [
    FileKind {
        keys: POLICY_KEYS,
        sample: POLICY,
        parse: |text| {
            let report = tidegate_policy::check(&text, "policy.toml");
            let policy = report.parsed_policy.ok_or_else(|| format!("{:?}", report.errors))?;
            Ok(Box::new(tidegate_rules::PolicyFile {
                text: "".into(),
                network_references: Default::default(),
                key_needing_newest_format: None,
                ..policy
            }))
        },
    },
    FileKind {
        keys: CONFIG_KEYS,
        sample: CONFIG,
        parse: |text| Ok(Box::new(crate::parse(Path::new("node.toml"), text).map_err(|it| it.to_string())?)),
    },
];

impl FileKind {
    /// Returns each key with a JSON pointer to each of its tables in the sample.
    fn keys_in_sample(&self) -> Vec<(String, Key)> {
        let (sample, mut found) = (toml::from_str::<Value>(self.sample).unwrap(), Vec::new());
        for (path, table) in all_tables("", self.keys) {
            let mut pointers = vec![String::new()];
            for name in path.split_terminator('.') {
                let below = pointers.iter().map(|it| format!("{it}/{name}")).flat_map(|it| {
                    match sample.pointer(&it) {
                        Some(Value::Array(items)) => {
                            (0..items.len()).map(|index| format!("{it}/{index}")).collect()
                        }
                        other => Vec::from_iter(other.map(|_| it)),
                    }
                });
                pointers = below.collect();
            }
            assert!(!pointers.is_empty(), "add {path} to the sample");
            found
                .extend(pointers.iter().flat_map(|it| table.valid_keys.iter().map(|key| (it.clone(), *key))));
        }
        found
    }

    fn meaning(&self, document: &Value) -> Vec<String> {
        let text = format!("{:#?}", (self.parse)(toml::to_string(document).unwrap()).unwrap());
        text.lines()
            .filter(|it| !it.contains("text_offset: ") && !it.contains(" line: "))
            .map(str::to_owned)
            .collect()
    }

    /// Returns the errors that a stock validator finds in each document.
    fn validate(&self, documents: &[Value]) -> Vec<Vec<String>> {
        let mut validator = Command::new(repository().join("target/tools/python/bin/python3"))
            .arg(repository().join("cluster-tests/contracts/validate.py"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("run `make setup`");
        let job = json!({ "schema": json_schema("", &self.keys), "documents": documents });
        serde_json::to_writer(std::io::BufWriter::new(validator.stdin.take().unwrap()), &job).unwrap();
        serde_json::from_slice(&validator.wait_with_output().unwrap().stdout).unwrap()
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the document with a key set, or removed if the value is null.
fn with_value(document: &Value, table: &str, key: &str, value: &Value) -> Value {
    let mut document = document.clone();
    let table = document.pointer_mut(table).unwrap().as_object_mut().unwrap();
    if value.is_null() {
        table.remove(key)
    } else {
        table.insert(key.to_owned(), value.clone())
    };
    document
}

/// Fails if a key table declares too narrow a type, or calls an optional key required.
#[tidegate_test_macros::needs_tools]
#[test]
fn schemas_accept_what_the_parsers_accept() {
    let scalars =
        json!([true, 0, 8, "a", "any", "never", "auto", "TCP", "80-81", "100.64.0.7", "10.7.0.0/24", {}]);
    let spellings = scalars.as_array().unwrap().iter().flat_map(|it| [it.clone(), json!([it])]);
    let spellings: Vec<_> = spellings.chain([json!([]), Value::Null]).collect();
    for kind in FILE_KINDS {
        let (sample, mut accepted) = (toml::from_str(kind.sample).unwrap(), Vec::new());
        for (table, key) in kind.keys_in_sample() {
            let variants = spellings.iter().map(|value| with_value(&sample, &table, key.name, value));
            accepted.extend(
                variants.filter(|it| *it != sample && (kind.parse)(toml::to_string(it).unwrap()).is_ok()),
            );
        }
        assert!(accepted.len() > 50, "{:?}", (kind.parse)(kind.sample.to_owned()));
        assert_eq!(kind.validate(&accepted).concat(), [""; 0]);
    }
}

/// Fails if the manual states a default that the parser does not use.
#[test]
fn writing_a_default_changes_nothing() {
    for kind in FILE_KINDS {
        let sample = toml::from_str(kind.sample).unwrap();
        let expected = kind.meaning(&sample);
        let mut wrong = kind.keys_in_sample();
        wrong.retain(|(table, key)| {
            let IfAbsent::Literal(default) = key.if_absent else { return false };
            kind.meaning(&with_value(&sample, table, key.name, &serde_json::from_str(default).unwrap()))
                != expected
        });
        assert_eq!(
            wrong.iter().map(|(table, key)| format!("{table}/{}", key.name)).collect::<Vec<_>>(),
            [""; 0]
        );
    }
}

#[tidegate_test_macros::needs_tools]
#[test]
fn schemas_accept_examples_and_reject_typos() {
    let mut texts = Vec::new();
    for directory in [
        "",
        "deploy/examples",
        "deploy/compose",
        "docs/operating",
        "docs/reference",
        "cluster-tests/src/lab",
        "cluster-tests/src/chaos",
    ] {
        for entry in std::fs::read_dir(repository().join(directory)).unwrap() {
            let text = std::fs::read_to_string(entry.unwrap().path()).unwrap_or_default();
            texts.extend(text.split("```toml").map(|it| it.split("```").next().unwrap().to_owned()));
        }
    }
    for (kind, table) in FILE_KINDS.iter().zip(["/rule/0", "/port/0"]) {
        let examples = texts
            .iter()
            .filter_map(|text| toml::from_str(text).ok().filter(|_| (kind.parse)(text.clone()).is_ok()));
        let mut documents: Vec<Value> = examples.collect();
        assert!(documents.len() >= 5);
        documents.push(with_value(&toml::from_str(kind.sample).unwrap(), table, "nmae", &json!("a")));
        let mut errors = kind.validate(&documents);
        assert!(errors.pop().unwrap().concat().contains("nmae"));
        assert_eq!(errors.concat(), [""; 0]);
    }
}
