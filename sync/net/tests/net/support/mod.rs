//! Runs cluster members in one process, each with its own runtime, directory and loopback sockets.
#![allow(dead_code, unreachable_pub, clippy::disallowed_methods)]

pub mod exchange;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{Command, JoinToken, NodeId, Outcome, Role};
use tidegate_sync_net::cluster::{
    Cluster, FoundingOptions, Join, MemberOpenError, Options, RaftRole, Versions,
};
use tokio::runtime::Runtime;

/// Returns this release's minimum and maximum protocol version, encoded as at the start of a hello message.
pub fn spoken() -> [u8; 4] {
    let Versions { min, max } = Versions::default();
    let ([a, b], [c, d]) = (min.to_le_bytes(), max.to_le_bytes());
    [a, b, c, d]
}

/// A generous timeout, so that a busy machine slows a test down without failing it.
pub const LONG: Duration = Duration::from_secs(60);

pub struct TestNode {
    pub dir: PathBuf,
    pub options: Options,
    runtime: Option<Runtime>,
    cluster: Option<Cluster>,
}

/// All log lines of this test process.
static LOG: Mutex<String> = Mutex::new(String::new());

struct CapturedLog;

impl std::io::Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        print!("{text}");
        LOG.lock().unwrap().push_str(&text);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns true if a single log line contains all of `words`.
pub fn logged(words: &[&str]) -> bool {
    LOG.lock().unwrap().lines().any(|line| words.iter().all(|word| line.contains(word)))
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

pub fn loopback() -> Vec<std::net::SocketAddr> {
    vec!["127.0.0.1:0".parse().unwrap()]
}

impl TestNode {
    pub fn new(home: &Path, name: &str) -> Self {
        let log = tracing_subscriber::fmt().with_writer(|| CapturedLog).with_ansi(false);
        let _ = log.with_max_level(tracing::Level::INFO).try_init();
        let options = Options { leader_patience: Duration::from_secs(3), ..Options::default() };
        TestNode { dir: home.join(name), options, runtime: None, cluster: None }
    }

    pub fn found(home: &Path, name: &str) -> Self {
        let mut node = TestNode::new(home, name);
        node.try_found(name).unwrap();
        node
    }

    pub fn try_found(&mut self, name: &str) -> Result<(), MemberOpenError> {
        let found = FoundingOptions {
            name: "edge".to_owned(),
            node: name.to_owned(),
            addresses: loopback(),
            policy: Some(Arc::from("first")),
            seal: |_, text| text.clone(),
            by: "test".to_owned(),
        };
        let runtime = runtime();
        let result = runtime.block_on(Cluster::found(&self.dir, found, self.options.clone()));
        self.keep(runtime, result)
    }

    pub fn join(home: &Path, name: &str, token: &JoinToken) -> Self {
        let mut node = TestNode::new(home, name);
        node.try_join(name, token, LONG).unwrap();
        node
    }

    pub fn try_join(
        &mut self,
        name: &str,
        token: &JoinToken,
        timeout: Duration,
    ) -> Result<(), MemberOpenError> {
        let (token, node, role) = (token.clone(), name.to_owned(), token.role);
        let join = Join { token, node, addresses: loopback(), role, timeout };
        let runtime = runtime();
        let result = runtime.block_on(Cluster::join(&self.dir, join, self.options.clone()));
        self.keep(runtime, result)
    }

    /// Reopens the node, retrying until a killed instance has released the store and the sockets.
    pub fn open(&mut self) {
        let end = Instant::now() + LONG;
        while let Err(error) = self.try_open() {
            let text = error.to_string();
            assert!(text.contains("has this store open") || text.contains("cannot listen"), "{text}");
            assert!(Instant::now() < end, "{text}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn try_open(&mut self) -> Result<(), MemberOpenError> {
        let runtime = runtime();
        let result = runtime.block_on(Cluster::open(&self.dir, self.options.clone()));
        self.keep(runtime, result)
    }

    fn keep(
        &mut self,
        runtime: Runtime,
        result: Result<Cluster, MemberOpenError>,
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

    pub fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().expect("the node runs")
    }

    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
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
        self.cluster().id()
    }

    pub fn token(&self, role: Role) -> JoinToken {
        self.run(self.cluster().create_token(role, Duration::from_secs(600), "test", LONG)).unwrap()
    }

    pub fn revision(&self) -> u32 {
        self.cluster().state().borrow().policy.in_force().map_or(0, |r| r.number)
    }

    /// Applies `text` on top of the current revision and returns the new revision number. Retries if another
    /// change commits first.
    pub fn apply(&self, text: &str) -> u32 {
        for _ in 0..50 {
            let state = self.run(self.cluster().read(LONG)).unwrap();
            let base = state.policy.in_force().map_or(0, |r| r.number);
            let command = Command::ApplyPolicy { base, text: text.into(), lease: None };
            if let Outcome::Revision { number, .. } =
                self.run(self.cluster().propose(command, "test", LONG)).unwrap()
            {
                return number;
            }
        }
        panic!("the revision always moved");
    }

    pub fn leads(&self) -> bool {
        self.cluster.as_ref().is_some_and(|c| c.health().raft == RaftRole::Leader)
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Polls `there` until it returns true. Panics after `LONG`.
pub fn until(what: &str, mut there: impl FnMut() -> bool) {
    let end = Instant::now() + LONG;
    while !there() {
        assert!(Instant::now() < end, "did not come: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits for a Raft leader and returns its index in `nodes`.
pub fn leader(nodes: &[TestNode]) -> usize {
    let mut found = 0;
    until("a leader", || match nodes.iter().position(TestNode::leads) {
        Some(at) => {
            found = at;
            true
        }
        None => false,
    });
    found
}

pub fn voters(node: &TestNode) -> usize {
    node.cluster().state().borrow().voters().len()
}

/// Starts a cluster of three voters: the nodes `a` and `b`, and `c` with the role `third`.
pub fn three(home: &Path, third: Role) -> Vec<TestNode> {
    let a = TestNode::found(home, "a");
    let b = TestNode::join(home, "b", &a.token(Role::Node));
    let c = TestNode::join(home, "c", &b.token(third));
    let nodes = vec![a, b, c];
    until("three voters", || nodes.iter().all(|n| voters(n) == 3));
    nodes
}
