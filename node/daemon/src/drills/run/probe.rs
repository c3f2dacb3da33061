//! Fetches a drill's traffic measurements over HTTP from `tidegate probe client`, the test traffic generator.

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use std::time::{Duration, Instant};
use tidegate_api::ProbeReport;
use tokio::net::TcpStream;

/// Timeout for one HTTP request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of attempts to fetch the final report.
const MAX_REPORT_FETCH_ATTEMPTS: u32 = 4;
const REPORT_FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time within which all traffic of a probe must make progress. At the lowest rate, a flow sends once per second.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(120);
/// Maximum response size. A report with a thousand flows takes a few hundred KiB.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// A probe client that has responded to a first request.
pub(crate) struct ProbeClientHandle {
    url_authority: String,
    first_report_at: Instant,
    pub(super) first_report: ProbeReport,
    /// Traffic that made no progress before the drill.
    pub(crate) stalled_traffic: Option<String>,
}

impl ProbeClientHandle {
    /// Fetches a first report from the probe at `url`, such as `http://192.0.2.1:9478`. The scheme is
    /// optional.
    pub(crate) async fn open(url: &str) -> Result<ProbeClientHandle, String> {
        let full_url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let uri: Uri = full_url.parse().map_err(|e| format!("invalid URL: {e}"))?;
        if uri.scheme_str() != Some("http") {
            return Err("only http:// URLs are supported".to_owned());
        }
        let authority = uri.authority().ok_or("the URL has no host")?;
        let url_authority = match authority.port_u16() {
            Some(_) => authority.to_string(),
            None => format!("{authority}:80"),
        };
        let (earlier, started_at) = (fetch_report(&url_authority, None).await?, Instant::now());
        loop {
            tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
            let first_report: ProbeReport = fetch_report(&url_authority, None).await?;
            let stalled_traffic: Option<String> = find_stalled_traffic(&earlier, &first_report);
            if stalled_traffic.is_none() || started_at.elapsed() >= PROGRESS_TIMEOUT {
                return Ok(ProbeClientHandle {
                    url_authority,
                    first_report_at: Instant::now(),
                    first_report,
                    stalled_traffic,
                });
            }
        }
    }

    /// Estimates the current time on the probe's clock.
    pub(super) fn estimated_probe_clock_ms(&self) -> u64 {
        self.first_report.elapsed_ms + self.first_report_at.elapsed().as_millis() as u64
    }

    /// Fetches the measurements since `since_ms` on the probe's clock.
    pub(super) async fn report_since(&self, since_ms: u64) -> Result<ProbeReport, String> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match fetch_report(&self.url_authority, Some(since_ms)).await {
                // Retry, because the outage that the probe measured may not be over yet.
                Err(_) if attempts < MAX_REPORT_FETCH_ATTEMPTS => {
                    tokio::time::sleep(REPORT_FETCH_RETRY_DELAY).await
                }
                result => return result,
            }
        }
    }
}

/// Names traffic that got no reply between the two reports.
fn find_stalled_traffic(earlier: &ProbeReport, later: &ProbeReport) -> Option<String> {
    let mut flows = earlier.flows.iter().zip(&later.flows);
    if let Some((_, flow)) = flows.find(|(before, after)| before.received == after.received) {
        return Some(flow.protocol_and_endpoints.clone());
    }
    (earlier.new_connections?.succeeded == later.new_connections?.succeeded)
        .then(|| "new connections".to_owned())
}

async fn fetch_report(authority: &str, since_ms: Option<u64>) -> Result<ProbeReport, String> {
    let exchange = async {
        let stream = TcpStream::connect(authority).await.map_err(|e| e.to_string())?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|e| e.to_string())?;
        tokio::spawn(connection);
        let path = since_ms.map_or("/v1/probe".to_owned(), |ms| format!("/v1/probe?since_ms={ms}"));
        let request = Request::get(path).header(header::HOST, authority).body(Empty::<Bytes>::new());
        let request = request.map_err(|e| e.to_string())?;
        let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|e| e.to_string())?;
        if !status.is_success() {
            return Err(format!("the probe returned HTTP status {status}"));
        }
        serde_json::from_slice(&body.to_bytes())
            .map_err(|e| format!("the response is not a probe report (JSON error: {e})"))
    };
    let timeout_error = || Err(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()));
    tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(|_| timeout_error())
}
