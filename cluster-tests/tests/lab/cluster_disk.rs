//! Tests a full or failing disk under a member's Raft store. These tests create their own file systems and
//! run in `make soak`.

use std::path::PathBuf;
use std::time::Duration;

use tidegate_lab::lab::LabMember;
use tidegate_lab::sys::{Stop, run};
use tidegate_lab::traffic::NumberedFlow;

use crate::common::cluster::{apply, apply_in_the_end, numbered_policy, view, wait_enforced, wait_whole};
use crate::common::{PATIENCE, TestLab, eventually, lab};

/// A small file system for a member's identity and Raft store. Mount it before starting the daemon, which has
/// its own mount namespace.
struct SmallDisk {
    /// Mount point of the backing tmpfs, if there is one. It is unmounted last.
    below: Option<PathBuf>,
    image: PathBuf,
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts a 16 MiB file system that the test can fill.
    fn mount(member: LabMember<'_>) -> SmallDisk {
        SmallDisk::make(member, None, 16 << 20)
    }

    /// Mounts a file system that the test can make fail. Its image is a sparse file on a small tmpfs. Once
    /// the tmpfs is full, writing to a hole is an I/O error, which ext4 reports at the next sync.
    fn mount_on_another(member: LabMember<'_>) -> SmallDisk {
        let below = member.plan().dir.join("below");
        std::fs::create_dir(&below).unwrap();
        run("mount", &["-t", "tmpfs", "-o", "size=24m", "tmpfs", &path(&below)]).unwrap();
        SmallDisk::make(member, Some(below), 256 << 20)
    }

    fn make(member: LabMember<'_>, below: Option<PathBuf>, bytes: u64) -> SmallDisk {
        let image = below.as_ref().unwrap_or(&member.plan().dir).join("disk.img");
        let disk = SmallDisk { below, image, at: member.plan().cluster_dir.clone() };
        // The daemon has run before, and may have created it for its event log.
        std::fs::create_dir_all(&disk.at).unwrap();
        std::fs::File::create(&disk.image).unwrap().set_len(bytes).unwrap();
        run("mkfs.ext4", &["-q", &path(&disk.image)]).unwrap();
        disk.mount_image();
        std::fs::remove_dir(disk.at.join("lost+found")).unwrap();
        run("chmod", &["700", &path(&disk.at)]).unwrap();
        disk
    }

    fn mount_image(&self) {
        run("mount", &["-o", "loop", &path(&self.image), &path(&self.at)]).unwrap();
    }

    /// Fills the backing tmpfs if there is one, so that writes to new blocks are lost. Otherwise fills the
    /// file system itself.
    fn fill(&self) {
        let mut file = std::fs::File::create(self.filler()).unwrap();
        let block = vec![0x5a; 64 << 10];
        for size in [block.len(), 4096, 512] {
            while std::io::Write::write_all(&mut file, &block[..size]).is_ok() {}
        }
    }

    fn make_room(&self) {
        std::fs::remove_file(self.filler()).unwrap();
    }

    fn filler(&self) -> PathBuf {
        self.below.as_ref().unwrap_or(&self.at).join("filler")
    }

    /// Repairs a failed file system by freeing space and remounting. The daemon must be stopped.
    fn mend(&self) {
        self.make_room();
        run("umount", &[&path(&self.at)]).unwrap();
        self.mount_image();
    }
}

fn path(path: &std::path::Path) -> String {
    path.display().to_string()
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the daemon may still have files open.
        for at in [&self.at].into_iter().chain(&self.below) {
            if let Err(error) = run("umount", &["--lazy", &path(at)]) {
                eprintln!("{error}");
            }
        }
    }
}

/// Forms a cluster with the store of `member` on a test disk, and starts a UDP flow through that member.
fn form_with(
    lab: &TestLab,
    member: LabMember<'_>,
    mount: fn(LabMember<'_>) -> SmallDisk,
) -> (SmallDisk, NumberedFlow) {
    member.terminate().unwrap();
    let disk = mount(member);
    member.start(&Stop::default()).unwrap();
    lab.form_cluster(&Stop::default(), |_| ()).unwrap();
    wait_whole(lab);
    lab.route_via(member.number()).unwrap();
    let flow = lab.numbered(lab.server_v4(7), Duration::from_millis(5));
    assert!(flow.wait_arrival(PATIENCE).is_some());
    (disk, flow)
}

/// Fills the disk, applies policies until the member's store fails, and returns the member's status message.
fn fill(lab: &TestLab, member: LabMember<'_>, disk: &SmallDisk) -> String {
    disk.fill();
    let mut number = 0;
    eventually(&format!("{} says that its store has failed", member.name()), || {
        number += 1;
        // Use large policies, because writes that fit into the store's allocated space can still succeed.
        let long = format!("{}\n# {}\n", numbered_policy(number), "x".repeat(1 << 20));
        apply_in_the_end(lab.at(2), &long);
        let view = view(member).ok()?;
        (view["standing"] == "store_failed").then(|| view["standing_note"].as_str().unwrap().to_owned())
    })
}

/// Fails if a failed disk sync is treated as successful, or if the node stays Raft leader, exits, stops
/// forwarding or reports nothing. Also fails if the other members cannot continue, or if the store is damaged
/// once the disk is repaired.
#[lab_test]
#[ignore = "slow, and needs loop devices: run `make soak`"]
fn a_leader_whose_disk_gives_up_steps_down_and_forwards_on() {
    let lab = lab("gives-up", |spec| (spec.nodes, spec.clustered, spec.capacity) = (3, false, 10_000));
    let member = lab.at(1);
    let (disk, flow) = form_with(&lab, member, SmallDisk::mount_on_another);
    let said = fill(&lab, member, &disk);
    assert!(said.contains("check the disk"), "{said}");
    assert!(flow.wait_arrival(PATIENCE).is_some(), "a failed disk ends forwarding");
    let refused =
        apply(member, &numbered_policy(9_000), &[]).expect_err("a change through a node without a store");
    assert_ne!(refused.code, Some(0), "{refused:?}");
    let text = numbered_policy(9_001);
    apply_in_the_end(lab.at(3), &text);
    wait_enforced(lab.at(2), &text);
    assert!(flow.wait_arrival(PATIENCE).is_some());

    member.terminate().unwrap();
    disk.mend();
    member.start(&Stop::default()).unwrap();
    wait_whole(&lab);
    wait_enforced(member, &text);
    assert_eq!(view(member).unwrap()["node_id"], 1);
    assert!(flow.wait_arrival(PATIENCE).is_some());
}

/// Fails if a node with a full disk exits, stops forwarding, reports nothing or does not rejoin once space is
/// free, or if the other members cannot continue.
#[lab_test]
#[ignore = "slow, and needs loop devices: run `make soak`"]
fn a_full_disk_is_told_and_forwarding_goes_on() {
    let lab = lab("full", |spec| (spec.nodes, spec.clustered, spec.capacity) = (3, false, 10_000));
    let member = lab.at(3);
    let (disk, flow) = form_with(&lab, member, SmallDisk::mount);
    let said = fill(&lab, member, &disk);
    assert!(said.contains("full") || said.contains("space"), "{said}");
    assert!(flow.wait_arrival(PATIENCE).is_some(), "a full disk ends forwarding");
    disk.make_room();
    member.terminate().unwrap();
    member.start(&Stop::default()).unwrap();
    wait_whole(&lab);
    assert!(flow.wait_arrival(PATIENCE).is_some());
}
