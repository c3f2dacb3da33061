//! Tests that the data which each release has stored still opens whole. The files are in `tests/data/`.
//!
//! Certificates expire, and saved sessions are ignored by an earlier clock. The daemons therefore run with a clock
//! that starts shortly after the data was written, whatever today's date is.

mod clusters;
mod missing_members;
mod single_nodes;
mod stores;

use std::fs;
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::Value;
use tidegate_lab::lab::LabMember;
use tidegate_lab::sys::{StopFlag, find_binary, run};

use crate::common::{TestLab, now, start_lab, wait_for};

/// A release whose data is in `tests/data/`.
pub(crate) struct Release {
    version: &'static str,
    /// The cluster format of its data.
    format: u16,
    /// A time shortly after its data was written.
    clock: &'static str,
    /// The start of the digest of its cluster's final state.
    digest: &'static str,
}

/// Defines each release, and a module with the tests that its files allow.
macro_rules! releases {
    ($($module:ident: $version:literal, $format:literal, $clock:literal, $digest:literal, [$($test:ident),*];)*) => {
        const RELEASES: &[Release] =
            &[$(Release { version: $version, format: $format, clock: $clock, digest: $digest }),*];
        $(mod $module {
            releases!(@test $version, stores, stores_open_whole);
            releases!(@test $version, clusters, cluster_resumes);
            $(releases!(@test $version, single_nodes, $test);)*
        })*
    };
    (@test $version:literal, $file:ident, $test:ident) => {
        #[lab_test]
        fn $test() {
            super::$file::$test(super::Release::named($version));
        }
    };
}

releases! {
    v0_1: "0.1.0", 0, "2026-12-18T01:45Z", "81ea82f09383", [];
    v0_2: "0.2.0", 1, "2026-12-21T03:12Z", "554be5470a72", [];
    v0_3: "0.3.0", 5, "2026-12-22T18:42Z", "681685a12b07", [];
    v0_4: "0.4.0", 6, "2026-12-26T02:12Z", "94b105ca1866", [];
    v0_5: "0.5.0", 7, "2026-12-28T08:08Z", "178403fa1224", [backup_restores];
    v0_6: "0.6.0", 8, "2026-12-30T18:55Z", "e897c7b7e56d", [backup_restores, sessions_return];
    v0_7: "0.7.0", 9, "2027-01-01T15:35Z", "70e6418d534f", [backup_restores, sessions_return];
    v0_8: "0.8.0", 10, "2027-01-03T04:52Z", "8dbc5a6a8fe2", [backup_restores, sessions_return, blocks_return];
    v0_9: "0.9.0", 11, "2027-01-04T16:48Z", "f5450b5a4e9e",
        [backup_restores, sessions_return, blocks_return, reverted_voter_stays_out];
    v0_10: "0.10.0", 12, "2027-01-08T18:27Z", "2fe03f2ba475",
        [backup_restores, sessions_return, blocks_return, reverted_voter_stays_out, learner_awaits_repair];
}

impl Release {
    /// Returns the release with this version, such as `0.9.0`.
    pub(crate) fn named(version: &str) -> &'static Release {
        RELEASES.iter().find(|it| it.version == version).unwrap()
    }

    fn file(&self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(self.version).join(name)
    }

    /// Unpacks `cluster` or `standalone` into a temporary directory.
    fn unpack(&self, archive: &str) -> tempfile::TempDir {
        let (file, directory) = (self.file(&format!("{archive}.tar.xz")), tempfile::tempdir().unwrap());
        run("tar", &["-xJf", file.to_str().unwrap(), "-C", directory.path().to_str().unwrap()]).unwrap();
        directory
    }
}

/// A lab whose members have the directories that a release has left, and run at that release's time.
pub(crate) struct ReleasedLab {
    lab: TestLab,
    release: &'static Release,
    created_at: Instant,
}

impl ReleasedLab {
    /// Returns a lab with the two nodes and the witness of the release's cluster. No daemon runs yet.
    pub(crate) fn with_cluster(release: &'static Release) -> ReleasedLab {
        let (lab, unpacked) = (ReleasedLab::empty(release, true), release.unpack("cluster"));
        lab.members().for_each(|member| install(member, &unpacked.path().join(member.name())));
        lab
    }

    fn empty(release: &'static Release, has_witness: bool) -> ReleasedLab {
        let lab = start_lab("released", |spec| {
            (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (2, has_witness, false, 10_000);
        });
        for member in lab.members() {
            member.terminate().unwrap();
            let _ = fs::remove_dir_all(&member.plan().cluster_dir);
            fs::remove_file(&member.plan().log_path).unwrap();
        }
        ReleasedLab { lab, release, created_at: now() }
    }

    /// Starts the members with these numbers, and waits until they respond. They need not be ready.
    pub(crate) fn start_members(&self, numbers: &[u32]) {
        let binary = find_binary("tidegate", "TIDEGATE_BIN").unwrap();
        numbers.iter().for_each(|number| self.spawn_binary(*number, &binary));
        for member in numbers.iter().map(|number| self.member(*number)) {
            member.wait_alive(&StopFlag::default()).unwrap();
            let log = member.log().unwrap();
            assert!(!log.contains("LD_PRELOAD"), "libfaketime is missing: `make setup` installs it");
        }
    }

    /// Starts `binary` as the daemon of a member, with the lab's clock.
    pub(crate) fn spawn_binary(&self, number: u32, binary: &Path) {
        let time = self.release.clock.parse::<jiff::Timestamp>().unwrap() + self.created_at.elapsed();
        let script = format!(
            "#!/bin/sh\nexport LD_PRELOAD=/usr/lib/$(uname -m)-linux-gnu/faketime/libfaketimeMT.so.1\n\
             TZ=UTC FAKETIME='@{}' FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1 exec {} \"$@\"\n",
            time.strftime("%F %T%.3f"),
            binary.display()
        );
        let file = self.member(number).write_file("clock.sh", &script).unwrap();
        fs::set_permissions(&file, PermissionsExt::from_mode(0o700)).unwrap();
        self.member(number).spawn_binary(file).unwrap();
    }
}

impl Deref for ReleasedLab {
    type Target = TestLab;
    fn deref(&self) -> &TestLab {
        &self.lab
    }
}

/// Copies a stored directory to a member. Of the stored `node.toml`, only the gateway's keys are used, because the
/// rest depends on the lab's name and mode.
fn install(member: LabMember<'_>, stored: &Path) {
    let plan = member.plan();
    let (directory, mut config) = (plan.dir.to_str().unwrap(), read_text(&plan.config_path));
    if let Some((_, keys)) = read_text(&stored.join("node.toml")).split_once("[gateway]") {
        let stored_directory = format!("/run/tidegate-lab/rel/{}", member.name());
        config += &format!("\n[gateway]{}", keys.replace(&stored_directory, directory));
    }
    run("cp", &["-rT", "--preserve=mode", stored.to_str().unwrap(), directory]).unwrap();
    fs::write(&plan.config_path, config).unwrap();
}

fn read_text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

fn read_json(path: &Path) -> Value {
    serde_json::from_str(&read_text(path)).unwrap()
}

fn items(array: &Value) -> &[Value] {
    array.as_array().unwrap_or_else(|| panic!("no array: {array}"))
}

/// Returns the content of a new backup.
fn take_backup(node: LabMember<'_>) -> Value {
    let file = node.plan().dir.join("new-backup.json");
    node.run_checked(&["--yes", "policy", "backup", file.to_str().unwrap()]).unwrap();
    read_json(&file)
}

/// Asserts that a node has exactly the sessions that the release has listed in the file `listed`, apart from the
/// fields in `ignored`.
fn assert_sessions_restored(node: LabMember<'_>, listed: &Path, ignored: &[&str]) {
    let mut listed = read_json(listed);
    // Times are derived from the clock, and interfaces are found by the next packet.
    remove_fields(&mut listed, &["idle_s", "age_s", "started_at", "ingress_port", "egress_port", "port"]);
    remove_fields(&mut listed, ignored);
    let restored = wait_for("the saved sessions", || {
        node.sessions(&["--local"]).ok().filter(|sessions| sessions.len() >= items(&listed).len())
    });
    assert_eq!(restored.len(), items(&listed).len(), "{restored:?}");
    for session in items(&listed) {
        let is_restored = restored.iter().any(|it| includes(it, session));
        assert!(is_restored, "{} lacks {session}, and has {}", node.name(), Value::from(restored));
    }
}

/// Removes the fields with these names at every depth.
fn remove_fields(value: &mut Value, names: &[&str]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| remove_fields(item, names)),
        Value::Object(fields) => fields.retain(|name, field| {
            remove_fields(field, names);
            !names.contains(&name.as_str())
        }),
        _ => {}
    }
}

/// Returns true if `value` equals `stored`, apart from fields that later releases have added.
fn includes(value: &Value, stored: &Value) -> bool {
    match stored.as_object() {
        Some(fields) => fields.iter().all(|(key, field)| includes(&value[key], field)),
        None => value == stored,
    }
}
