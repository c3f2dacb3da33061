//! Runs a namespace's program for as long as this node is active, and restarts it if it does not work. Once the
//! program ends or the node yields, systemd starts the next run.

use super::check::{self, ProcessGroup};
use super::netns::{Namespace, PARENT_GROUP, WAN_LINK};
use super::restart::{FAILED_AFTER, RestartBackoff, has_failed_to_connect};
use super::uplink;
use crate::signals::ShutdownSignals;
use rustix::process::Signal;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::CommandFailure;
use tidegate_api::{ServiceReport, ServiceState, request};
use tidegate_config::namespace::{INNER_LINK, NamespaceConfig, OUTER_LINK, Purpose};
use tokio::time::{Instant, sleep, timeout};

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SERVICE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The daemon counts as stalled if it takes longer to answer.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which the program can say goodbye to its peers.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The state in which a run ends, with its reason.
type Outcome = (ServiceState, String);

struct Follower<'a> {
    client: &'a ControlClient,
    namespace: &'a Namespace,
    config: &'a NamespaceConfig,
    directory: &'a Path,
    is_uplink: bool,
    is_uplink_silent: Cell<bool>,
    is_any_uplink_up: Cell<bool>,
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
        config,
        directory,
        is_uplink_silent: Cell::new(false),
        is_any_uplink_up: Cell::new(false),
        report: report.into(),
    };
    let (mut signals, mut child) = (ShutdownSignals::new()?, None);
    // The previous run may have been killed.
    follower.disconnect().await;
    let (state, reason) = tokio::select! {
        outcome = follower.serve(&mut child) => outcome,
        () = signals.wait() => (ServiceState::Stopped, String::new()),
    };
    follower.set_state(state, reason.clone());
    follower.stop(&mut child).await;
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
            Ok(answer) => answer
                .inspect(|role| {
                    self.is_uplink_silent.set(role.uplink_is_silent);
                    self.is_any_uplink_up.set(role.any_uplink_is_up);
                })
                .map(|role| role.active)
                .map_err(|failure| failure.message),
            Err(_) => Err("the daemon does not answer".to_owned()),
        }
    }

    async fn serve(&self, child: &mut Option<ProcessGroup>) -> Outcome {
        let missing: RefCell<Option<String>> = RefCell::default();
        let check_files = async {
            loop {
                missing.replace(check::could_start(self.config, self.directory).await.err());
                sleep(SERVICE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.wait_until_active(&missing) => {}
            () = check_files => {}
        }
        self.set_state(ServiceState::Starting, String::new());
        tokio::select! {
            outcome = self.keep_running(child) => outcome,
            error = self.report_while_active() => (ServiceState::Standby, error.unwrap_or_default()),
            outcome = self.monitor_links() => outcome,
        }
    }

    /// An active node starts the service even if something seems to be `missing`, because the check may be wrong.
    async fn wait_until_active(&self, missing: &RefCell<Option<String>>) {
        let mut last_error = String::new();
        loop {
            let link_problem: Option<String> = self.link_problem().await;
            let problem: Option<String> = link_problem.clone().or_else(|| missing.borrow().clone());
            let state = if problem.is_some() { ServiceState::Unavailable } else { ServiceState::Standby };
            self.set_state(state, problem.unwrap_or_default());
            let next_check = Instant::now() + LINK_CHECK_INTERVAL;
            while Instant::now() < next_check {
                match self.send_report().await {
                    Ok(true) if link_problem.is_none() => return,
                    Err(error) if error != last_error => {
                        eprintln!("waiting: {error}");
                        last_error = error;
                    }
                    _ => sleep(REPORT_INTERVAL).await,
                }
            }
        }
    }

    async fn keep_running(&self, child: &mut Option<ProcessGroup>) -> Outcome {
        let (program, mut backoff) = (&self.config.command[0], RestartBackoff::new(Instant::now()));
        let mut is_restart: bool = false;
        loop {
            let started: &mut ProcessGroup = match self.start().await {
                Ok(started) => child.insert(started),
                Err(reason) => return (ServiceState::Failed, reason),
            };
            let monitor = async {
                if self.is_uplink {
                    self.monitor_uplink(&mut backoff, is_restart).await
                } else {
                    Ok(self.monitor_check(&mut backoff).await)
                }
            };
            let reason: String = tokio::select! {
                status = started.leader.wait() => {
                    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
                    return (ServiceState::Failed, format!("{program} has ended ({status})"));
                }
                result = monitor => match result {
                    Ok(reason) => reason,
                    Err(outcome) => return outcome,
                },
            };
            eprintln!("restarting {program}, because {reason}");
            self.stop(child).await;
            is_restart = true;
        }
    }

    async fn start(&self) -> Result<ProcessGroup, String> {
        if self.is_uplink {
            self.namespace.ip(&format!("link set {WAN_LINK} up")).await.map_err(|it| it.message)?;
        }
        ProcessGroup::spawn(
            &mut self.namespace.command(&self.config.command[0]),
            &self.config.command,
            self.directory,
        )
    }

    async fn stop(&self, child: &mut Option<ProcessGroup>) {
        if let Some(mut child) = child.take() {
            child.signal(Signal::TERM);
            drop(timeout(STOP_TIMEOUT, child.leader.wait()).await);
        }
        self.disconnect().await;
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

    /// Returns the reason for a restart.
    async fn monitor_check(&self, backoff: &mut RestartBackoff) -> String {
        let mut passed_at = Instant::now();
        loop {
            let result: Result<(), String> = check::works(self.namespace, self.config, self.directory).await;
            let must_restart: bool = backoff.record(result.is_ok(), Instant::now());
            match result {
                Ok(()) => {
                    passed_at = Instant::now();
                    self.set_state(ServiceState::Running, String::new());
                }
                Err(reason) if must_restart || passed_at.elapsed() >= FAILED_AFTER => {
                    self.set_state(ServiceState::Failed, reason.clone());
                    if must_restart {
                        return reason;
                    }
                }
                Err(_) => {}
            }
            sleep(SERVICE_CHECK_INTERVAL).await;
        }
    }

    /// Returns the reason for a restart, unless the service fails.
    async fn monitor_uplink(
        &self,
        backoff: &mut RestartBackoff,
        mut was_line_silent: bool,
    ) -> Result<String, Outcome> {
        let (mut connected_at, mut known_addresses) = (Instant::now(), Vec::new());
        let mut online_at = connected_at;
        loop {
            if self.is_any_uplink_up.get() {
                online_at = Instant::now();
            }
            let has_route: bool =
                self.namespace.ip("route show default type unicast").await.is_ok_and(|it| !it.is_empty());
            if has_route {
                (connected_at, was_line_silent) = (Instant::now(), false);
                self.set_state(ServiceState::Running, String::new());
                let addresses = uplink::public_addresses(self.namespace).await;
                if known_addresses.iter().any(|it| !addresses.contains(it))
                    && let Err(error) = uplink::forget_flows(self.namespace)
                {
                    eprintln!("flows may keep the old address: cannot flush conntrack: {error}");
                }
                known_addresses = addresses;
            } else if has_failed_to_connect(was_line_silent, connected_at.elapsed(), online_at.elapsed()) {
                return Err((ServiceState::Failed, tidegate_api::NO_ROUTE_FROM_PROVIDER.to_owned()));
            }
            // Without a route, the client is still trying by itself.
            let is_dead: bool = has_route
                && self.is_uplink_silent.get()
                && !uplink::has_delivered_replies(self.namespace).await;
            if backoff.record(!is_dead, Instant::now()) {
                self.set_state(ServiceState::Starting, String::new());
                return Ok("neither the probes nor the hosts get replies".to_owned());
            }
            sleep(LINK_CHECK_INTERVAL).await;
        }
    }

    async fn monitor_links(&self) -> Outcome {
        loop {
            sleep(LINK_CHECK_INTERVAL).await;
            if let Some(problem) = self.link_problem().await {
                return (ServiceState::Unavailable, problem);
            }
        }
    }

    /// Also takes an uplink's interface that has appeared or returned.
    async fn link_problem(&self) -> Option<String> {
        let links = match self.namespace.ip("-Numeric link show").await {
            Ok(links) => links,
            Err(_) if !self.namespace.exists() => return Some("its namespace does not exist".to_owned()),
            Err(failure) => return Some(failure.message),
        };
        if let Purpose::Uplink { interface, mac } = &self.config.purpose
            && links.iter().all(|link| link["ifname"] != WAN_LINK)
        {
            return Some(match uplink::attach(self.namespace, interface, mac).await {
                Ok(true) => format!("interface {interface} has only just appeared"),
                Ok(false) => format!("interface {interface} does not exist"),
                Err(failure) => failure.message.replace("\n  help:", ";"),
            });
        }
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
        if self.is_uplink {
            drop(uplink::forget_flows(self.namespace));
        }
    }
}
