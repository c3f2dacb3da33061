//! A lab with a tunnel gateway, and helpers to run tunnel clients.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, GatewayKit, Outsider, Routing, VIRTUAL_GROUP};
use tidegate_lab::sys::{Netns, ProcessId, find_binary, run_in, write_file};

use super::cluster::cluster;
use super::repl::wait_in_sync;
use super::{PATIENCE, TestLab, eventually, pause, prefix, until};

/// The gateway's URL.
pub const URL: &str = "https://10.81.1.254";
/// Password of the test user `ann`.
pub const PASSWORD: &str = "sesame";
/// Base URL of the web server behind the gateway.
pub const PAGES: &str = "http://10.81.2.10:8000";

/// A child process that is killed on drop.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// An HA pair with a witness and a tunnel gateway, and a web server behind the gateway.
pub struct GatewayLab {
    _pages: Running,
    pub lab: TestLab,
    pub kit: GatewayKit,
}

impl GatewayLab {
    /// Starts the lab with the `[[auth_group]]` tables in `groups`.
    pub fn start(test: &str, groups: &str) -> GatewayLab {
        GatewayLab::with(test, groups, |_| String::new())
    }

    /// Like `start`, but also adds the lines returned by `node` under `[gateway]` in `node.toml`.
    pub fn with(test: &str, groups: &str, node: impl FnOnce(&GatewayKit) -> String) -> GatewayLab {
        let kit = GatewayKit::new(&format!("{}{test}", prefix(std::process::id()))).unwrap();
        let (policy, node_extra) = (policy(&kit, groups), kit.node_extra() + &node(&kit));
        let lab = cluster(test, 2, true, |spec| {
            (spec.routing, spec.policy, spec.node_extra) = (Routing::Virtual, Some(policy), node_extra);
        });
        wait_in_sync(&lab);
        write_file(&kit.file("password"), PASSWORD).unwrap();
        write_file(&kit.file("page"), "hello from behind the gateway").unwrap();
        let mut server = lab.server().command("python3");
        server.args(["-m", "http.server", "8000", "--directory"]).arg(kit.file("."));
        let pages = Running(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let page = ["--silent", "--fail", &format!("{PAGES}/page")];
        until("pages are served", || run_in(Some(&lab.server()), "curl", &page).unwrap().success);
        let gateway = GatewayLab { _pages: pages, lab, kit };
        until("clients are served", || gateway.show()["serves"] == true);
        gateway
    }

    pub fn show(&self) -> Value {
        self.lab.at(2).json(&["gateway", "show"]).unwrap_or_default()
    }

    /// Returns the active gateway's count of authentications with the method `means` and the given result.
    pub fn authentications(&self, means: &str, result: &str) -> u64 {
        let show = self.show();
        let counts = show["authentications"].as_array().cloned().unwrap_or_default();
        let count = counts.iter().find(|it| it["means"] == means && it["result"] == result);
        count.and_then(|it| it["count"].as_u64()).unwrap_or(0)
    }

    /// Waits until the active node logs a refused login for `user` with the reason `why`.
    pub fn wait_refused(&self, user: &str, why: &str) {
        let names = |line: &str| ["tunnel login refused", user, why].iter().all(|part| line.contains(part));
        until(why, || self.lab.at(self.holder()).log().unwrap().lines().any(names));
    }

    pub fn dropped(&self, reason: &str) -> u64 {
        let show = self.show();
        let counts = show["dropped"].as_array().cloned().unwrap_or_default();
        counts.iter().find(|it| it["reason"] == reason).and_then(|it| it["count"].as_u64()).unwrap_or(0)
    }

    /// Returns the first federation in `gateway sessions`, if any. The tests create at most one.
    pub fn federation(&self) -> Option<Value> {
        let sessions = self.lab.at(1).json(&["gateway", "sessions"]).ok()?;
        sessions["federations"].as_array()?.first().cloned()
    }

    pub fn wait_state(&self, state: &str) {
        until(&format!("the federation is {state}"), || {
            self.federation().is_some_and(|it| it["state"] == state)
        });
    }

    pub fn holder(&self) -> u32 {
        eventually("a holder", || self.lab.at(1).held_group(1).ok()?.holder)
    }

    pub fn apply(&self, policy: &str) {
        let file = self.lab.at(1).file("anew.toml", policy).unwrap();
        let applied = self.lab.at(1).tidegate(&["policy", "apply", &file.display().to_string()]).unwrap();
        assert!(applied.success, "{}", applied.stderr);
    }

    /// Connects an app tunnel as `ann` from a new host.
    pub fn app(&self, name: &str, number: u8, arguments: &[&str]) -> AppClient {
        let host = self.lab.outsider(name, number).unwrap();
        self.user("ann", host, &[&["--app", name], arguments].concat())
    }

    /// Connects as `user`, with the same password as `ann`.
    pub fn user(&self, user: &str, host: Outsider, arguments: &[&str]) -> AppClient {
        let password = self.kit.file("password").display().to_string();
        self.client(host, &[&["--user", user, "--password-file", &password], arguments].concat())
    }

    /// Starts a client on `host` and waits until its tunnel is up.
    pub fn client(&self, host: Outsider, arguments: &[&str]) -> AppClient {
        let client = TunnelClient::start(host.netns(), &self.kit, arguments);
        let first = client.next("up");
        AppClient { client, first, host }
    }
}

/// Returns the lab's policy with the given authentication groups, and the user `ann` in the group `staff`.
pub fn policy(kit: &GatewayKit, groups: &str) -> String {
    let user = GatewayKit::user("ann", PASSWORD, "staff");
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP}{}", kit.policy(&format!("{groups}{user}")))
}

/// A running `tidegate tunnel connect` and its JSON events.
pub struct TunnelClient {
    pub process: Running,
    events: Receiver<Value>,
}

impl TunnelClient {
    pub fn start(netns: &Netns, kit: &GatewayKit, arguments: &[&str]) -> TunnelClient {
        // `ip netns exec` uses a private mount namespace, so the machine's resolv.conf is not affected.
        let with_names = r#"[ ! -e "$0" ] || mount --bind "$0" /etc/resolv.conf || exit; exec "$@""#;
        let mut command = netns.command("sh");
        command.args(["-c", with_names]).arg(kit.file("resolv.conf"));
        command.arg(find_binary("tidegate", "TIDEGATE_BIN").unwrap());
        command.args(["tunnel", "connect", URL, "-o", "json", "--ca"]).arg(kit.ca()).args(arguments);
        // Programs that a test puts in the kit's `bin` directory take precedence.
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}:{path}", kit.file("bin").display())).stdin(Stdio::null());
        let mut process = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        let (sender, events) = channel();
        let lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let _ = sender.send(serde_json::from_str(&line).unwrap_or(Value::String(line)));
            }
        });
        TunnelClient { process, events }
    }

    /// Waits for the next event called `name`, discarding other events.
    pub fn next(&self, name: &str) -> Value {
        let (start, mut last) = (Instant::now(), Value::Null);
        while start.elapsed() < PATIENCE {
            match self.events.recv_timeout(PATIENCE) {
                Ok(event) if event["event"] == name => return event,
                Ok(event) => last = event,
                Err(_) => break,
            }
        }
        panic!("no event {name}; the last one: {last}")
    }

    /// Returns the pending events without blocking.
    pub fn said(&self) -> Vec<Value> {
        self.events.try_iter().collect()
    }

    /// Waits for the client to exit and returns its exit code.
    pub fn end(&mut self) -> Option<i32> {
        until("the client ends", || self.process.0.try_wait().unwrap().is_some());
        self.process.0.wait().unwrap().code()
    }
}

impl Drop for TunnelClient {
    /// Sends SIGTERM first, so that the client can undo its network configuration.
    fn drop(&mut self) {
        let running = |it: &mut TunnelClient| it.process.0.try_wait().is_ok_and(|end| end.is_none());
        if !running(self) {
            return;
        }
        if let Some(process) = ProcessId::of(self.process.0.id() as i32) {
            process.signal(Signal::SIGTERM);
        }
        for _ in 0..200 {
            if !running(self) {
                return;
            }
            pause(Duration::from_millis(20));
        }
    }
}

pub struct AppClient {
    pub client: TunnelClient,
    /// The client's `up` event.
    pub first: Value,
    // Declared last, so that the client stops before its namespace is deleted.
    pub host: Outsider,
}

impl AppClient {
    pub fn interface(&self) -> &str {
        self.first["tunnel"]["interface"].as_str().unwrap()
    }

    pub fn address(&self) -> &str {
        self.first["tunnel"]["addresses"][0].as_str().unwrap().split('/').next().unwrap()
    }

    /// Runs curl on the client's host. Returns the output, or `None` on failure.
    pub fn get(&self, arguments: &[&str]) -> Option<String> {
        let all = [&["--silent", "--fail", "--max-time", "5"], arguments].concat();
        let got = run_in(Some(self.host.netns()), "curl", &all).unwrap();
        got.success.then_some(got.stdout)
    }
}

/// An authentication group that may reach the server through app tunnels and full tunnels.
pub const STAFF: &str = r#"
[[auth_group]]
name = "staff"
pool = ["10.99.0.0/24", "fd99::/64"]
targets = ["10.81.2.10/32"]
full_tunnel = true
"#;
