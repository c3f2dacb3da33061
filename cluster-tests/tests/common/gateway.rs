//! A lab with a tunnel gateway, and helpers to run tunnel clients.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, GatewayCredentials, Routing, VIRTUAL_GROUP_TOML, VpnClientHost};
use tidegate_lab::sys::{Netns, ProcessId, find_binary, run_in, write_file};

use super::cluster::start_cluster;
use super::replication::wait_in_sync;
use super::{TestLab, WAIT_TIMEOUT, lab_name_prefix, sleep, wait_for, wait_until};

/// The gateway's URL.
pub const GATEWAY_URL: &str = "https://10.81.1.254";
/// Password of the test user `ann`.
pub const PASSWORD: &str = "sesame";
/// Base URL of the web server behind the gateway.
pub const WEB_SERVER_URL: &str = "http://10.81.2.10:8000";

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// An HA pair with a witness and a tunnel gateway, and a web server behind the gateway.
pub struct GatewayLab {
    _web_server: ChildGuard,
    pub lab: TestLab,
    pub credentials: GatewayCredentials,
}

impl GatewayLab {
    /// Starts the lab with the `[[auth_group]]` tables in `auth_groups`.
    pub fn start(test_name: &str, auth_groups: &str) -> GatewayLab {
        GatewayLab::start_with_node_config(test_name, auth_groups, |_| String::new())
    }

    /// Like `start`, but also adds the lines returned by `gateway_config` under `[gateway]` in `node.toml`.
    pub fn start_with_node_config(
        test_name: &str,
        auth_groups: &str,
        gateway_config: impl FnOnce(&GatewayCredentials) -> String,
    ) -> GatewayLab {
        let credentials =
            GatewayCredentials::new(&format!("{}{test_name}", lab_name_prefix(std::process::id()))).unwrap();
        let (policy, extra_node_config) = (
            gateway_policy(&credentials, auth_groups),
            credentials.tunnel_node_config() + &gateway_config(&credentials),
        );
        let lab = start_cluster(test_name, 2, true, |spec| {
            (spec.routing, spec.policy, spec.extra_node_config) =
                (Routing::Virtual, Some(policy), extra_node_config);
        });
        wait_in_sync(&lab);
        write_file(&credentials.file_path("password"), PASSWORD).unwrap();
        write_file(&credentials.file_path("page"), "hello from behind the gateway").unwrap();
        let mut server = lab.server().command("python3");
        server.args(["-m", "http.server", "8000", "--directory"]).arg(credentials.file_path("."));
        let web_server = ChildGuard(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let curl_args = ["--silent", "--fail", &format!("{WEB_SERVER_URL}/page")];
        wait_until("pages are served", || run_in(Some(&lab.server()), "curl", &curl_args).unwrap().success);
        let gateway = GatewayLab { _web_server: web_server, lab, credentials };
        wait_until("clients are served", || gateway.gateway_status()["serves"] == true);
        gateway
    }

    pub fn gateway_status(&self) -> Value {
        self.lab.member(2).get("/v1/gateway").unwrap_or_default()
    }

    /// Returns the active gateway's count of authentications with the method `method` and the given result.
    pub fn authentication_count(&self, method: &str, result: &str) -> u64 {
        let gateway_status = self.gateway_status();
        let counts = gateway_status["authentications"].as_array().cloned().unwrap_or_default();
        let count = counts.iter().find(|it| it["means"] == method && it["result"] == result);
        count.and_then(|it| it["count"].as_u64()).unwrap_or(0)
    }

    /// Waits until the active node logs a refused login for `user` with the reason `reason`.
    pub fn wait_login_refused(&self, user: &str, reason: &str) {
        let is_refusal =
            |line: &str| ["tunnel login refused", user, reason].iter().all(|part| line.contains(part));
        wait_until(reason, || self.lab.member(self.active_node()).log().unwrap().lines().any(is_refusal));
    }

    pub fn drop_count(&self, reason: &str) -> u64 {
        let gateway_status = self.gateway_status();
        let counts = gateway_status["dropped"].as_array().cloned().unwrap_or_default();
        counts.iter().find(|it| it["reason"] == reason).and_then(|it| it["count"].as_u64()).unwrap_or(0)
    }

    /// Returns the first federation in `gateway sessions`, if any. The tests create at most one.
    pub fn first_federation(&self) -> Option<Value> {
        let sessions = self.lab.member(1).get("/v1/gateway/sessions").ok()?;
        sessions["federations"].as_array()?.first().cloned()
    }

    pub fn wait_federation_state(&self, state: &str) {
        wait_until(&format!("the federation is {state}"), || {
            self.first_federation().is_some_and(|it| it["state"] == state)
        });
    }

    pub fn active_node(&self) -> u32 {
        wait_for("a holder", || self.lab.member(1).group_view(1).ok()?.active_node)
    }

    pub fn apply_policy(&self, policy: &str) {
        let file = self.lab.member(1).write_file("anew.toml", policy).unwrap();
        let applied = self.lab.member(1).tidegate(&["policy", "apply", &file.display().to_string()]).unwrap();
        assert!(applied.success, "{}", applied.stderr);
    }

    /// Connects an app tunnel as `ann` from a new host.
    pub fn connect_app(&self, name: &str, host_number: u8, arguments: &[&str]) -> ConnectedClient {
        let host = self.lab.add_vpn_client_host(name, host_number).unwrap();
        self.connect_user("ann", host, &[&["--app", name], arguments].concat())
    }

    /// Connects as `user`, with the same password as `ann`.
    pub fn connect_user(&self, user: &str, host: VpnClientHost, arguments: &[&str]) -> ConnectedClient {
        let password = self.credentials.file_path("password").display().to_string();
        self.connect_client(host, &[&["--user", user, "--password-file", &password], arguments].concat())
    }

    /// Starts a client on `host` and waits until its tunnel is up.
    pub fn connect_client(&self, host: VpnClientHost, arguments: &[&str]) -> ConnectedClient {
        let client = TunnelClient::start(host.netns(), &self.credentials, arguments);
        let up_event = client.wait_event("up");
        ConnectedClient { client, up_event, host }
    }
}

/// Returns the lab's policy with the given authentication groups, and the user `ann` in the group `staff`.
pub fn gateway_policy(credentials: &GatewayCredentials, auth_groups: &str) -> String {
    let user = GatewayCredentials::user_toml("ann", PASSWORD, "staff");
    format!(
        "{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{}",
        credentials.tunnel_policy(&format!("{auth_groups}{user}"))
    )
}

/// A running `tidegate tunnel connect` and its JSON events.
pub struct TunnelClient {
    pub process: ChildGuard,
    events: Receiver<Value>,
}

impl TunnelClient {
    pub fn start(netns: &Netns, credentials: &GatewayCredentials, arguments: &[&str]) -> TunnelClient {
        // `ip netns exec` uses a private mount namespace, so the machine's resolv.conf is not affected.
        let mount_resolv_conf = r#"[ ! -e "$0" ] || mount --bind "$0" /etc/resolv.conf || exit; exec "$@""#;
        let mut command = netns.command("sh");
        command.args(["-c", mount_resolv_conf]).arg(credentials.file_path("resolv.conf"));
        command.arg(find_binary("tidegate", "TIDEGATE_BIN").unwrap());
        command
            .args(["tunnel", "connect", GATEWAY_URL, "-o", "json", "--ca"])
            .arg(credentials.ca_path())
            .args(arguments);
        // Programs that a test puts in the kit's `bin` directory take precedence.
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .env("PATH", format!("{}:{path}", credentials.file_path("bin").display()))
            .stdin(Stdio::null());
        let mut process = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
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
    pub fn wait_event(&self, name: &str) -> Value {
        let (start, mut last) = (Instant::now(), Value::Null);
        while start.elapsed() < WAIT_TIMEOUT {
            match self.events.recv_timeout(WAIT_TIMEOUT) {
                Ok(event) if event["event"] == name => return event,
                Ok(event) => last = event,
                Err(_) => break,
            }
        }
        panic!("no event {name}; the last one: {last}")
    }

    /// Returns the pending events without blocking.
    pub fn drain_events(&self) -> Vec<Value> {
        self.events.try_iter().collect()
    }

    /// Waits for the client to exit and returns its exit code.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        wait_until("the client ends", || self.process.0.try_wait().unwrap().is_some());
        self.process.0.wait().unwrap().code()
    }
}

impl Drop for TunnelClient {
    /// Sends SIGTERM first, so that the client can undo its network configuration.
    fn drop(&mut self) {
        let is_running = |it: &mut TunnelClient| it.process.0.try_wait().is_ok_and(|status| status.is_none());
        if !is_running(self) {
            return;
        }
        if let Some(process) = ProcessId::from_pid(self.process.0.id() as i32) {
            process.signal(Signal::SIGTERM);
        }
        for _ in 0..200 {
            if !is_running(self) {
                return;
            }
            sleep(Duration::from_millis(20));
        }
    }
}

pub struct ConnectedClient {
    pub client: TunnelClient,
    /// The client's `up` event.
    pub up_event: Value,
    // Declared last, so that the client stops before its namespace is deleted.
    pub host: VpnClientHost,
}

impl ConnectedClient {
    pub fn interface(&self) -> &str {
        self.up_event["tunnel"]["interface"].as_str().unwrap()
    }

    pub fn address(&self) -> &str {
        self.up_event["tunnel"]["addresses"][0].as_str().unwrap().split('/').next().unwrap()
    }

    /// Runs curl on the client's host. Returns the output, or `None` on failure.
    pub fn curl(&self, arguments: &[&str]) -> Option<String> {
        let curl_args = [&["--silent", "--fail", "--max-time", "5"], arguments].concat();
        let output = run_in(Some(self.host.netns()), "curl", &curl_args).unwrap();
        output.success.then_some(output.stdout)
    }
}

/// An authentication group that may reach the server through app tunnels and full tunnels.
pub const STAFF_GROUP_TOML: &str = r#"
[[auth_group]]
name = "staff"
pool = ["10.99.0.0/24", "fd99::/64"]
targets = ["10.81.2.10/32"]
full_tunnel = true
"#;
