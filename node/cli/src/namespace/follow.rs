//! Runs a namespace's program once, for as long as this node is active. systemd starts the next run.

use super::netns::{Namespace, PARENT_GROUP, WAN_LINK};
use crate::signals::ShutdownSignals;
use rustix::process::{Pid, Signal, kill_process_group};
use std::cell::RefCell;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::CommandFailure;
use tidegate_api::{ServiceReport, ServiceState, request};
use tidegate_config::namespace::{INNER_LINK, NamespaceConfig, OUTER_LINK, Purpose};
use tokio::process::Child;
use tokio::time::{Instant, sleep, timeout};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The daemon counts as stalled if it takes longer to answer.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which the program can say goodbye to its peers.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// An uplink's service has failed if it has no default route for this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

struct Follower<'a> {
    client: &'a ControlClient,
    namespace: &'a Namespace,
    is_uplink: bool,
    report: RefCell<ServiceReport>,
}

pub(super) async fn run(
    client: &ControlClient,
    namespace: &Namespace,
    config: &NamespaceConfig,
    directory: &Path,
) -> Result<(), CommandFailure> {
    let report = ServiceReport {
        service: namespace.name.clone(),
        state: ServiceState::Standby,
        reason: String::new(),
    };
    let follower = Follower {
        client,
        namespace,
        is_uplink: matches!(config.purpose, Purpose::Uplink { .. }),
        report: report.into(),
    };
    let (mut signals, mut child) = (ShutdownSignals::new()?, None);
    // The previous run may have been killed.
    follower.disconnect().await;
    let (state, reason) = tokio::select! {
        outcome = follower.serve(&config.command, directory, &mut child) => outcome,
        () = signals.wait() => (ServiceState::Stopped, String::new()),
    };
    follower.set_state(state, reason.clone());
    if let Some((mut child, group)) = child {
        _ = kill_process_group(group, Signal::TERM);
        drop(timeout(STOP_TIMEOUT, child.wait()).await);
        _ = kill_process_group(group, Signal::KILL);
    }
    follower.disconnect().await;
    drop(follower.send_report().await);
    if reason.is_empty() {
        Ok(())
    } else {
        Err(CommandFailure::error(format!("service {}: {reason}", namespace.name)))
    }
}

impl Follower<'_> {
    fn set_state(&self, state: ServiceState, reason: String) {
        let mut report = self.report.borrow_mut();
        (report.state, report.reason) = (state, reason);
    }

    /// Returns true if this node is active.
    async fn send_report(&self) -> Result<bool, String> {
        let report = self.report.borrow().clone();
        match timeout(DAEMON_TIMEOUT, self.client.query(request::ReportService, &report)).await {
            Ok(answer) => answer.map(|role| role.active).map_err(|failure| failure.message),
            Err(_) => Err("the daemon does not answer".to_owned()),
        }
    }

    /// Returns the state in which the run ends, with its reason. Stores the program and its process group in `child`.
    async fn serve(
        &self,
        command: &[String],
        directory: &Path,
        child: &mut Option<(Child, Pid)>,
    ) -> (ServiceState, String) {
        self.wait_until_active().await;
        self.set_state(ServiceState::Starting, String::new());
        let (program, _) = match self.start(command, directory).await {
            Ok(started) => child.insert(started),
            Err(failure) => return (ServiceState::Failed, failure.message),
        };
        tokio::select! {
            status = program.wait() => {
                let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                (ServiceState::Failed, format!("{} has ended ({status})", command[0]))
            }
            error = self.report_while_active() => (ServiceState::Standby, error.unwrap_or_default()),
            outcome = self.monitor_links() => outcome,
        }
    }

    async fn wait_until_active(&self) {
        let mut last_error = String::new();
        loop {
            let problem = self.link_problem().await;
            let state = if problem.is_some() { ServiceState::Unavailable } else { ServiceState::Standby };
            self.set_state(state, problem.unwrap_or_default());
            let next_check = Instant::now() + LINK_CHECK_INTERVAL;
            while Instant::now() < next_check {
                match self.send_report().await {
                    Ok(true) if state == ServiceState::Standby => return,
                    Err(error) if error != last_error => {
                        drop(writeln!(std::io::stderr(), "waiting: {error}"));
                        last_error = error;
                    }
                    _ => sleep(REPORT_INTERVAL).await,
                }
            }
        }
    }

    async fn start(&self, command: &[String], directory: &Path) -> Result<(Child, Pid), CommandFailure> {
        if self.is_uplink {
            self.namespace.ip(&format!("link set {WAN_LINK} up")).await?;
        }
        let spawned = self
            .namespace
            .command(&command[0])
            .args(&command[1..])
            .current_dir(directory)
            .process_group(0)
            .spawn();
        let child = spawned
            .map_err(|error| CommandFailure::error(format!("cannot start {}: {error}", command[0])))?;
        let group = child.id().and_then(|id| Pid::from_raw(id as i32)).expect("a new child has a process ID");
        Ok((child, group))
    }

    /// Returns once the node has yielded, or with an error once the daemon has failed.
    async fn report_while_active(&self) -> Option<String> {
        loop {
            match self.send_report().await {
                Ok(true) => sleep(REPORT_INTERVAL).await,
                other => return other.err(),
            }
        }
    }

    async fn monitor_links(&self) -> (ServiceState, String) {
        let mut connected_at = Instant::now();
        loop {
            if let Some(problem) = self.link_problem().await {
                return (ServiceState::Unavailable, problem);
            }
            if !self.is_uplink
                || self.namespace.ip("route show default type unicast").await.is_ok_and(|it| !it.is_empty())
            {
                connected_at = Instant::now();
                self.set_state(ServiceState::Running, String::new());
            } else if connected_at.elapsed() >= CONNECT_TIMEOUT {
                return (ServiceState::Failed, tidegate_api::NO_ROUTE_FROM_PROVIDER.to_owned());
            }
            sleep(LINK_CHECK_INTERVAL).await;
        }
    }

    async fn link_problem(&self) -> Option<String> {
        let links = match self.namespace.ip("-Numeric link show").await {
            Ok(links) => links,
            Err(_) if !self.namespace.exists() => return Some("its namespace does not exist".to_owned()),
            Err(failure) => return Some(failure.message),
        };
        let outward = if self.is_uplink {
            ("group", PARENT_GROUP, "uplink")
        } else {
            ("ifname", OUTER_LINK, "outer link")
        };
        [("ifname", INNER_LINK, "inner link"), outward].into_iter().find_map(|(key, value, label)| {
            let flags =
                links.iter().find(|link| link[key] == value).and_then(|link| link["flags"].as_array());
            flags
                .is_none_or(|it| !it.contains(&"LOWER_UP".into()))
                .then(|| format!("its {label} has no carrier"))
        })
    }

    /// Removes what would let the kernel keep talking to the peers without the program.
    async fn disconnect(&self) {
        let commands = match self.is_uplink {
            true => [format!("link set {WAN_LINK} down"), format!("address flush dev {WAN_LINK}")],
            false => ["xfrm state flush", "xfrm policy flush"].map(str::to_owned),
        };
        for command in commands {
            // The namespace may be gone, and the kernel may lack IPsec.
            drop(self.namespace.ip(&command).await);
        }
    }
}
