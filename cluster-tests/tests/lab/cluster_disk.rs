//! Tests power cuts, and a full, failing or stalled disk under a member's Raft store. These tests create their own file
//! systems, and the slow ones run in `make soak`.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tidegate_lab::LabError;
use tidegate_lab::lab::LabMember;
use tidegate_lab::sys::{StopFlag, run};
use tidegate_lab::traffic::{NumberedFlow, connect};

use crate::common::cluster::{
    apply_policy, apply_policy_with_retry, cluster_view, has_condition, numbered_policy, wait_converged,
    wait_enforced,
};
use crate::common::lists::{DENIED_TIMEOUT, list_blocks};
use crate::common::{TestLab, WAIT_TIMEOUT, start_lab, wait_for, wait_until};

/// A small file system for a member's identity and Raft store. Mount it before starting the daemon, which has
/// its own mount namespace.
struct TestDisk {
    /// Mount point of the backing tmpfs, if there is one. It is unmounted last.
    backing_mount: Option<PathBuf>,
    image: PathBuf,
    mount_point: PathBuf,
}

impl TestDisk {
    /// Mounts a 16 MiB file system that the test can fill.
    fn mount(member: LabMember<'_>) -> TestDisk {
        TestDisk::create(member, None, 16 << 20)
    }

    /// Mounts a file system that the test can make fail. Its image is a sparse file on a small tmpfs. Once
    /// the tmpfs is full, writing to a hole is an I/O error, which ext4 reports at the next sync.
    fn mount_on_sparse_image(member: LabMember<'_>) -> TestDisk {
        let backing_mount = member.plan().dir.join("below");
        std::fs::create_dir(&backing_mount).unwrap();
        run("mount", &["-t", "tmpfs", "-o", "size=24m", "tmpfs", &path_string(&backing_mount)]).unwrap();
        TestDisk::create(member, Some(backing_mount), 256 << 20)
    }

    fn create(member: LabMember<'_>, backing_mount: Option<PathBuf>, bytes: u64) -> TestDisk {
        let image = backing_mount.as_ref().unwrap_or(&member.plan().dir).join("disk.img");
        let disk = TestDisk { backing_mount, image, mount_point: member.plan().cluster_dir.clone() };
        // The daemon has run before, and may have created it for its event log.
        std::fs::create_dir_all(&disk.mount_point).unwrap();
        std::fs::File::create(&disk.image).unwrap().set_len(bytes).unwrap();
        run("mkfs.ext4", &["-q", &path_string(&disk.image)]).unwrap();
        disk.mount_image();
        std::fs::remove_dir(disk.mount_point.join("lost+found")).unwrap();
        run("chmod", &["700", &path_string(&disk.mount_point)]).unwrap();
        disk
    }

    fn mount_image(&self) {
        run("mount", &["-o", "loop", &path_string(&self.image), &path_string(&self.mount_point)]).unwrap();
    }

    /// Fills the backing tmpfs if there is one, so that writes to new blocks are lost. Otherwise fills the
    /// file system itself.
    fn fill(&self) {
        let mut file = std::fs::File::create(self.filler_path()).unwrap();
        let block = vec![0x5a; 64 << 10];
        for size in [block.len(), 4096, 512] {
            while std::io::Write::write_all(&mut file, &block[..size]).is_ok() {}
        }
    }

    fn remove_filler(&self) {
        std::fs::remove_file(self.filler_path()).unwrap();
    }

    fn filler_path(&self) -> PathBuf {
        self.backing_mount.as_ref().unwrap_or(&self.mount_point).join("filler")
    }

    /// Makes every write hang, or lets the writes continue.
    fn set_stalled(&self, is_stalled: bool) -> Result<String, LabError> {
        run(
            "fsfreeze",
            &[if is_stalled { "--freeze" } else { "--unfreeze" }, &path_string(&self.mount_point)],
        )
    }

    /// Kills the daemon, and restarts it with only the data that had reached the disk.
    fn cut_power(&self, member: LabMember<'_>) {
        member.kill().unwrap();
        let synced = std::fs::read(&self.image).unwrap();
        run("umount", &[&path_string(&self.mount_point)]).unwrap();
        // The mount namespaces of other labs can keep the old file system alive, so use a new file.
        std::fs::remove_file(&self.image).unwrap();
        std::fs::write(&self.image, synced).unwrap();
        self.mount_image();
        member.start(&StopFlag::default()).unwrap();
    }

    /// Repairs a failed file system by freeing space and remounting. The daemon must be stopped.
    fn repair(&self) {
        self.remove_filler();
        run("umount", &[&path_string(&self.mount_point)]).unwrap();
        self.mount_image();
    }
}

fn path_string(path: &std::path::Path) -> String {
    path.display().to_string()
}

impl Drop for TestDisk {
    fn drop(&mut self) {
        // A daemon cannot be killed while it waits for a stalled disk.
        drop(self.set_stalled(false));
        // Unmount lazily, because the daemon may still have files open.
        for mount_point in [&self.mount_point].into_iter().chain(&self.backing_mount) {
            if let Err(error) = run("umount", &["--lazy", &path_string(mount_point)]) {
                eprintln!("{error}");
            }
        }
    }
}

/// Forms a cluster with the store of `member` on a test disk, and starts a UDP flow through that member.
fn form_cluster_on_disk(
    lab: &TestLab,
    member: LabMember<'_>,
    mount: fn(LabMember<'_>) -> TestDisk,
) -> (TestDisk, NumberedFlow) {
    member.terminate().unwrap();
    let disk = mount(member);
    member.start(&StopFlag::default()).unwrap();
    lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
    wait_converged(lab);
    lab.route_via(member.number()).unwrap();
    let flow = lab.start_numbered_flow(lab.server_v4(7), Duration::from_millis(5));
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());
    (disk, flow)
}

/// Fills the disk, applies policies until the member's store fails, and returns the member's status message.
fn fill_until_store_fails(lab: &TestLab, member: LabMember<'_>, disk: &TestDisk) -> String {
    disk.fill();
    let mut number = 0;
    wait_for(&format!("{} says that its store has failed", member.name()), || {
        number += 1;
        // Use large policies, because writes that fit into the store's allocated space can still succeed.
        let large_policy = format!("{}\n# {}\n", numbered_policy(number), "x".repeat(1 << 20));
        apply_policy_with_retry(lab.member(2), &large_policy);
        let view = cluster_view(member).ok()?;
        (view["standing"] == "store_failed").then(|| view["standing_note"].as_str().unwrap().to_owned())
    })
}

/// Fails if a node with a full disk exits, stops forwarding, reports nothing or does not rejoin once space is
/// free, or if the other members cannot continue.
#[lab_test]
fn node_forwards_with_full_disk_and_then_rejoins() {
    let lab = start_lab("full", |spec| (spec.nodes, spec.clustered, spec.capacity) = (3, false, 10_000));
    let member = lab.member(3);
    let (disk, flow) = form_cluster_on_disk(&lab, member, TestDisk::mount);
    let message = fill_until_store_fails(&lab, member, &disk);
    assert!(message.contains("full") || message.contains("space"), "{message}");
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "a full disk ends forwarding");
    let status = lab.member(1).status().unwrap();
    assert!(
        status["degraded"].to_string().contains("node3 takes no part in Raft, because the disk"),
        "{status}"
    );
    let impact = lab.member(1).tidegate(&["cluster", "impact", "node2", "-o", "json"]).unwrap().stdout;
    assert!(impact.contains(r#""can_change": false"#), "{impact}");
    disk.remove_filler();
    let policy = numbered_policy(9_000);
    apply_policy_with_retry(lab.member(2), &policy);
    wait_enforced(member, &policy);
    disk.cut_power(member);
    wait_converged(&lab);
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());
}

/// Stalls the disk of node 1, and checks that the node serves hosts, enforces blocks and names the disk.
fn check_stalled_disk(lab: &TestLab, disk: &TestDisk) {
    let node = lab.member(1);
    let block_with_warning = |address: &str| {
        let mut command = node.command(&["--yes", "block", "--if-needed", address]).unwrap();
        #[allow(clippy::zombie_processes, reason = "`try_wait` reaps it")]
        let mut block = command.stdout(Stdio::piped()).spawn().unwrap();
        wait_for("`block` returns", || block.try_wait().unwrap());
        let output = std::io::read_to_string(block.stdout.unwrap()).unwrap();
        assert!(output.contains("a restart of this node could undo"), "{output}");
    };
    let reports_disk = || {
        let problem = format!("the disk of {} is not responding", disk.mount_point.display());
        node.status().unwrap().to_string().contains(&problem)
    };
    disk.set_stalled(true).unwrap();
    block_with_warning("192.0.2.1");
    wait_until("status names the disk", reports_disk);
    block_with_warning("192.0.2.1");
    let (server, interval) = (lab.server_v4(7000), Duration::from_millis(100));
    let streams = lab.open_streams(server, 1, interval);
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
    for member in lab.members() {
        let filter = ["--local", "--protocol", "tcp"];
        wait_until("the node has the session", || !member.sessions(&filter).unwrap().is_empty());
    }
    block_with_warning(&lab.plan().client.ipv4);
    assert!(connect(&lab.client(), server, DENIED_TIMEOUT).is_err());

    for command in ["drain", "undrain"] {
        let output = node.tidegate(&["node", command]).unwrap();
        assert!(output.stderr.contains("could undo it"), "{output:?}");
    }

    disk.set_stalled(false).unwrap();
    wait_until("the blocks are saved", || !reports_disk());
    node.json(&["block", "192.0.2.2"]).unwrap();
    disk.cut_power(node);
    wait_until("the node has all blocks", || list_blocks(node).len() == 3);
    assert!(!has_condition(node, "drained"), "the late write of the drain has undone the undrain");
}

/// Fails if a block waits for the disk, or if the daemon stops answering meanwhile.
#[lab_test]
fn standalone_node_works_on_stalled_disk() {
    let lab = start_lab("stall1", |_| ());
    lab.member(1).terminate().unwrap();
    let disk = TestDisk::mount(lab.member(1));
    lab.member(1).start(&StopFlag::default()).unwrap();
    check_stalled_disk(&lab, &disk);
}

/// The stalled node is the only voter. Fails if replication stops with its disk.
#[lab_test]
fn pair_works_on_stalled_disk() {
    let lab = start_lab("stall2", |spec| (spec.nodes, spec.clustered, spec.capacity) = (2, false, 10_000));
    let (disk, _flow) = form_cluster_on_disk(&lab, lab.member(1), TestDisk::mount);
    check_stalled_disk(&lab, &disk);
}

/// Fails if the write of a new certificate stops the network thread, or if `status` names the disk only for a block.
#[lab_test]
fn certificate_waits_for_stalled_disk_alone() {
    let lab = start_lab("stall3", |spec| (spec.nodes, spec.clustered, spec.capacity) = (2, false, 10_000));
    let (disk, _flow) = form_cluster_on_disk(&lab, lab.member(2), TestDisk::mount);
    disk.set_stalled(true).unwrap();
    let mut rotate =
        lab.member(1).command(&["cluster", "rotate"]).unwrap().stdout(Stdio::null()).spawn().unwrap();
    wait_until("status names the disk", || has_condition(lab.member(2), "disk_stalled"));
    let _streams = lab.open_streams(lab.server_v4(7000), 1, Duration::from_millis(100));
    wait_until("the peer has the session", || {
        !lab.member(1).sessions(&["--local", "--protocol", "tcp"]).unwrap().is_empty()
    });
    disk.set_stalled(false).unwrap();
    rotate.wait().unwrap();
    wait_until("the disk works", || !has_condition(lab.member(2), "disk_stalled"));
}

/// Fails if a command returns before its state file and that file's directory are synced.
#[lab_test]
fn drain_and_block_survive_power_cut() {
    let lab = start_lab("power", |_| ());
    let node = lab.member(1);
    node.terminate().unwrap();
    let disk = TestDisk::mount(node);
    node.start(&StopFlag::default()).unwrap();
    for (command, is_drained, blocks) in [
        (["block", "192.0.2.1"], false, 1),
        (["node", "drain"], true, 1),
        (["node", "undrain"], false, 1),
        (["unblock", "192.0.2.1"], false, 0),
    ] {
        node.json(&command).unwrap();
        disk.cut_power(node);
        let state = (disk.mount_point.join("drained").exists(), list_blocks(node).len());
        assert_eq!(state, (is_drained, blocks), "after {command:?}");
    }
}

mod soak {
    use super::*;

    /// Fails if a failed disk sync is treated as successful, or if the node stays Raft leader, exits, stops
    /// forwarding or reports nothing. Also fails if the other members cannot continue, or if the store is damaged
    /// once the disk is repaired.
    #[lab_test]
    #[ignore = "slow, and needs loop devices: run `make soak`"]
    fn leader_with_failed_disk_steps_down_and_forwards() {
        let lab =
            start_lab("gives-up", |spec| (spec.nodes, spec.clustered, spec.capacity) = (3, false, 10_000));
        let member = lab.member(1);
        let (disk, flow) = form_cluster_on_disk(&lab, member, TestDisk::mount_on_sparse_image);
        let message = fill_until_store_fails(&lab, member, &disk);
        assert!(message.contains("check the disk"), "{message}");
        assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "a failed disk ends forwarding");
        let refused = apply_policy(member, &numbered_policy(9_000), &[])
            .expect_err("a change through a node without a store");
        assert_ne!(refused.code, Some(0), "{refused:?}");
        let text = numbered_policy(9_001);
        apply_policy_with_retry(lab.member(3), &text);
        wait_enforced(lab.member(2), &text);
        assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());

        member.terminate().unwrap();
        disk.repair();
        member.start(&StopFlag::default()).unwrap();
        wait_converged(&lab);
        wait_enforced(member, &text);
        assert_eq!(cluster_view(member).unwrap()["node_id"], 1);
        assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());
    }
}
