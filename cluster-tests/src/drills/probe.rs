//! Runs `tidegate probe` on the client and the server of a lab.

use std::process::{Child, Stdio};
use std::time::Duration;

use crate::LabError;
use crate::ecmp::{BgpSite, INSIDE_ADDRESS, REMOTE_ADDRESSES};
use crate::lab::Lab;
use crate::sys::{Netns, find_binary, run_in};

/// The probe server's port. `REPORT_PORT` is the port on which the client serves its report.
const SERVER_PORT: u16 = 7600;
const REPORT_PORT: u16 = 9478;
/// A port that the lab's policy denies.
const DENIED_PORT: &str = "9";
/// The number of checks, 100 ms apart, for all flows to start.
const MAX_READY_CHECKS: u32 = 600;

/// Ten TCP connections and ten UDP flows from the client to the server. Dropping this value stops them.
#[derive(Debug)]
pub struct DrillTraffic {
    children: [Child; 2],
    /// The URL at which nodes query the probe client.
    pub url: String,
}

impl DrillTraffic {
    /// Starts the probe server and client, and waits until all flows are running.
    pub fn start(lab: &Lab) -> Result<DrillTraffic, LabError> {
        DrillTraffic::between(
            (&lab.client(), &lab.plan().client.ipv4),
            (&lab.server(), &lab.plan().server.ipv4),
        )
    }

    /// Like `start`, for the hosts behind the routers. The flows get source NAT.
    pub fn start_routed(site: &BgpSite<'_>) -> Result<DrillTraffic, LabError> {
        DrillTraffic::between(
            (&site.inside_host, &INSIDE_ADDRESS.to_string()),
            (&site.remote_host, &REMOTE_ADDRESSES[1].to_string()),
        )
    }

    fn between(
        (client_host, client_ip): (&Netns, &str),
        (server_host, server_ip): (&Netns, &str),
    ) -> Result<DrillTraffic, LabError> {
        let (server_address, report) =
            (format!("{server_ip}:{SERVER_PORT}"), format!("{client_ip}:{REPORT_PORT}"));
        let (listen, url) = (format!("0.0.0.0:{SERVER_PORT}"), format!("http://{report}"));
        let server =
            spawn_tidegate(server_host, &["probe", "server", "--listen", &listen, "--denied", DENIED_PORT])?;
        let client = spawn_tidegate(
            client_host,
            &[
                "probe",
                "client",
                &server_address,
                "--tcp",
                "10",
                "--udp",
                "10",
                "--denied",
                DENIED_PORT,
                "--report",
                &report,
            ],
        )?;
        let probe = DrillTraffic { children: [server, client], url };
        for _ in 0..MAX_READY_CHECKS {
            let output =
                run_in(Some(client_host), "curl", &["-s", "-m", "2", &format!("{}/v1/probe", probe.url)])?;
            let report: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let flows = report["flows"].as_array().map_or(&[][..], Vec::as_slice);
            if !flows.is_empty() && flows.iter().all(|flow| flow["received"].as_u64() > Some(0)) {
                return Ok(probe);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Err(LabError::CheckFailed("timed out waiting for all probe flows to start".to_owned()))
    }
}

fn spawn_tidegate(host: &Netns, arguments: &[&str]) -> Result<Child, LabError> {
    let binary = find_binary("tidegate", "TIDEGATE_BIN")?;
    host.command(binary)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|source| LabError::ProgramMissing { program: "ip".into(), source })
}

impl Drop for DrillTraffic {
    fn drop(&mut self) {
        for child in &mut self.children {
            // The child may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
