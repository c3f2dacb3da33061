//! Runs cluster members in one process, each with its own runtime, directory and loopback sockets.
#![allow(dead_code, unreachable_pub, clippy::disallowed_methods)]

mod ports;
pub mod replication;

pub use ports::loopback_addresses;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{Command, JoinToken, NodeId, Outcome, Role};
use tidegate_sync_net::cluster::{
    CreateOptions, JoinOptions, LocalClusterMember, MemberOpenError, MemberOptions, RaftRole, VersionRange,
};
use tokio::runtime::Runtime;

/// Returns this release's minimum and maximum protocol version, encoded as at the start of a hello message.
pub fn encoded_version_range() -> [u8; 4] {
    let VersionRange { min, max } = VersionRange::default();
    let ([a, b], [c, d]) = (min.to_le_bytes(), max.to_le_bytes());
    [a, b, c, d]
}

/// A generous timeout, so that a busy machine slows a test down without failing it.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TestNode {
    pub dir: PathBuf,
    pub options: MemberOptions,
    runtime: Option<Runtime>,
    cluster: Option<LocalClusterMember>,
}

/// All log lines of this test process.
static CAPTURED_LOG: Mutex<String> = Mutex::new(String::new());

struct CapturingLogWriter;

impl std::io::Write for CapturingLogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        print!("{text}");
        CAPTURED_LOG.lock().unwrap().push_str(&text);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns true if a single log line contains all of `fragments`.
pub fn was_logged(fragments: &[&str]) -> bool {
    CAPTURED_LOG.lock().unwrap().lines().any(|line| fragments.iter().all(|fragment| line.contains(fragment)))
}

fn new_runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

impl TestNode {
    pub fn new(parent_dir: &Path, name: &str) -> Self {
        let subscriber = tracing_subscriber::fmt().with_writer(|| CapturingLogWriter).with_ansi(false);
        let _ = subscriber.with_max_level(tracing::Level::INFO).try_init();
        let options =
            MemberOptions { leader_wait_timeout: Duration::from_secs(3), ..MemberOptions::default() };
        TestNode { dir: parent_dir.join(name), options, runtime: None, cluster: None }
    }

    pub fn create_cluster(parent_dir: &Path, name: &str) -> Self {
        let mut node = TestNode::new(parent_dir, name);
        node.try_create_cluster(name).unwrap();
        node
    }

    pub fn try_create_cluster(&mut self, name: &str) -> Result<(), MemberOpenError> {
        let create_options = CreateOptions {
            name: "edge".to_owned(),
            node_name: name.to_owned(),
            addresses: loopback_addresses(),
            policy: Some(Arc::from("first")),
            seal_secrets: |_, text| text.clone(),
            requesting_user: "test".to_owned(),
        };
        let runtime = new_runtime();
        let result =
            runtime.block_on(LocalClusterMember::create(&self.dir, create_options, self.options.clone()));
        self.finish_start(runtime, result)
    }

    pub fn join(parent_dir: &Path, name: &str, token: &JoinToken) -> Self {
        let mut node = TestNode::new(parent_dir, name);
        node.try_join(name, token, TEST_TIMEOUT).unwrap();
        node
    }

    pub fn try_join(
        &mut self,
        name: &str,
        token: &JoinToken,
        timeout: Duration,
    ) -> Result<(), MemberOpenError> {
        let (token, node_name, role) = (token.clone(), name.to_owned(), token.role);
        let join_options = JoinOptions { token, node_name, addresses: loopback_addresses(), role, timeout };
        let runtime = new_runtime();
        let result =
            runtime.block_on(LocalClusterMember::join(&self.dir, join_options, self.options.clone()));
        self.finish_start(runtime, result)
    }

    /// Reopens the node, retrying until a killed instance has released the store and the sockets.
    pub fn open(&mut self) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while let Err(error) = self.try_open() {
            let text = error.to_string();
            assert!(text.contains("has this store open") || text.contains("cannot listen"), "{text}");
            assert!(Instant::now() < deadline, "{text}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn try_open(&mut self) -> Result<(), MemberOpenError> {
        let runtime = new_runtime();
        let result = runtime.block_on(LocalClusterMember::open(&self.dir, self.options.clone()));
        self.finish_start(runtime, result)
    }

    fn finish_start(
        &mut self,
        runtime: Runtime,
        result: Result<LocalClusterMember, MemberOpenError>,
    ) -> Result<(), MemberOpenError> {
        match result {
            Ok(cluster) => {
                self.runtime = Some(runtime);
                self.cluster = Some(cluster);
                Ok(())
            }
            Err(error) => {
                runtime.shutdown_background();
                Err(error)
            }
        }
    }

    pub fn cluster(&self) -> &LocalClusterMember {
        self.cluster.as_ref().expect("the node runs")
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.as_ref().expect("the node runs").block_on(future)
    }

    /// Simulates `kill -9`: closes the sockets without notifying peers.
    pub fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        self.cluster = None;
    }

    pub fn stop(&mut self) {
        if let (Some(runtime), Some(cluster)) = (self.runtime.take(), self.cluster.take()) {
            runtime.block_on(cluster.shutdown());
        }
    }

    pub fn id(&self) -> NodeId {
        self.cluster().local_node_id()
    }

    pub fn create_token(&self, role: Role) -> JoinToken {
        self.block_on(self.cluster().create_join_token(role, Duration::from_secs(600), "test", TEST_TIMEOUT))
            .unwrap()
    }

    pub fn active_revision(&self) -> u32 {
        self.cluster().subscribe_state().borrow().policy.active_revision().map_or(0, |r| r.number)
    }

    /// Applies `text` on top of the current revision and returns the new revision number. Retries if another
    /// change commits first.
    pub fn apply_policy(&self, text: &str) -> u32 {
        for _ in 0..50 {
            let state = self.block_on(self.cluster().linearizable_read(TEST_TIMEOUT)).unwrap();
            let base = state.policy.active_revision().map_or(0, |r| r.number);
            let command =
                Command::ApplyPolicy { base_revision: base, text: text.into(), confirm_timeout: None };
            if let Outcome::ActiveRevision { number, .. } =
                self.block_on(self.cluster().propose(command, "test", TEST_TIMEOUT)).unwrap()
            {
                return number;
            }
        }
        panic!("the revision always moved");
    }

    pub fn is_leader(&self) -> bool {
        self.cluster.as_ref().is_some_and(|c| c.health().raft_role == RaftRole::Leader)
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Polls `condition` until it returns true. Panics after `TEST_TIMEOUT`.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "did not come: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits for a Raft leader and returns its index in `nodes`.
pub fn wait_for_leader(nodes: &[TestNode]) -> usize {
    let mut leader_index = 0;
    wait_until("a leader", || match nodes.iter().position(TestNode::is_leader) {
        Some(at) => {
            leader_index = at;
            true
        }
        None => false,
    });
    leader_index
}

pub fn voter_count(node: &TestNode) -> usize {
    node.cluster().subscribe_state().borrow().voters().len()
}

/// Starts a cluster of three voters: the nodes `a` and `b`, and `c` with the role `third_role`.
pub fn start_three_members(parent_dir: &Path, third_role: Role) -> Vec<TestNode> {
    let a = TestNode::create_cluster(parent_dir, "a");
    let b = TestNode::join(parent_dir, "b", &a.create_token(Role::Node));
    let c = TestNode::join(parent_dir, "c", &b.create_token(third_role));
    let nodes = vec![a, b, c];
    wait_until("three voters", || nodes.iter().all(|n| voter_count(n) == 3));
    nodes
}
