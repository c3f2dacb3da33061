//! A state directory that a test can fill.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use tidegate_lab::lab::LabMember;
use tidegate_lab::sys::run;

/// A small tmpfs for a member's identity and Raft store. Mount it before starting the daemon, which has its
/// own mount namespace.
pub struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    pub fn mount(member: LabMember<'_>) -> SmallTmpfs {
        let mount_point = member.plan().cluster_dir.clone();
        std::fs::create_dir_all(&mount_point).unwrap();
        run(
            "mount",
            &["-t", "tmpfs", "-o", "size=12m,mode=700", "tmpfs", &mount_point.display().to_string()],
        )
        .unwrap();
        SmallTmpfs(mount_point)
    }

    /// Uses up all free space, including space that was freed since the last call.
    pub fn fill(&self) {
        let mut file = File::options().create(true).append(true).open(self.0.join("filler")).unwrap();
        while file.write_all(&[0x5a; 4096]).is_ok() {}
    }

    pub fn remove_filler(&self) {
        std::fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        // Unmount lazily, because the daemon may still have files open.
        if let Err(error) = run("umount", &["--lazy", &self.0.display().to_string()]) {
            eprintln!("{error}");
        }
    }
}
