//! Reads a member's state from its control socket, from the CLI's JSON output and from its metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use super::{Lab, LabMember, http_get};
use crate::LabError;
use crate::sys::{HttpConnection, Netns, ProgramOutput};

/// Slightly longer than the time for which a node caches its metrics response.
const METRICS_CACHE_EXPIRY: Duration = Duration::from_millis(110);

/// The samples of one scrape.
#[derive(Debug, Clone, PartialEq)]
pub struct ScrapedMetrics(Vec<MetricSample>);

#[derive(Debug, Clone, PartialEq)]
struct MetricSample {
    name: String,
    labels: BTreeMap<String, String>,
    value: f64,
}

impl MetricSample {
    fn has_labels(&self, labels: &[(&str, &str)]) -> bool {
        labels.iter().all(|(key, value)| self.labels.get(*key).is_some_and(|found| found == value))
    }
}

impl ScrapedMetrics {
    /// Scrapes the daemon in a node's namespace.
    pub fn scrape(node: &Netns) -> Result<ScrapedMetrics, LabError> {
        match http_get(node, "/metrics")? {
            (200, text) => Ok(ScrapedMetrics::parse(&text)),
            (status, text) => Err(LabError::CheckFailed(format!("/metrics answers {status}: {text}"))),
        }
    }

    /// Parses the Prometheus text format, skipping lines that are not samples.
    pub fn parse(text: &str) -> ScrapedMetrics {
        ScrapedMetrics(text.lines().filter(|line| !line.starts_with('#')).filter_map(parse_sample).collect())
    }

    /// Returns the names of all samples that have the given labels.
    pub fn names(&self, labels: &[(&str, &str)]) -> BTreeSet<&str> {
        self.0.iter().filter(|sample| sample.has_labels(labels)).map(|sample| sample.name.as_str()).collect()
    }

    /// Returns the sum of all samples with the given name and labels, or `None` if there are none.
    pub fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let is_match = |sample: &&MetricSample| sample.name == name && sample.has_labels(labels);
        let mut values = self.0.iter().filter(is_match).map(|sample| sample.value).peekable();
        values.peek()?;
        Some(values.sum())
    }
}

impl LabMember<'_> {
    /// Runs a `tidegate` command with `-o json` and parses the output. Accepts exit code 5 (degraded), which
    /// still produces output. To poll, use [`get`](Self::get), which starts no process.
    pub fn json(&self, command: &[&str]) -> Result<Value, LabError> {
        let mut arguments = command.to_vec();
        arguments.extend(["-o", "json"]);
        let output = self.tidegate(&arguments)?;
        if !matches!(output.code, Some(0 | 5)) {
            return Err(LabError::CheckFailed(describe_failure(&arguments, &output)));
        }
        serde_json::from_str(&output.stdout).map_err(|error| {
            LabError::CheckFailed(format!("tidegate {} printed no JSON: {error}", command.join(" ")))
        })
    }

    /// Returns the response of the control socket to a GET request, such as `/v1/ports`.
    pub fn get(&self, path: &str) -> Result<Value, LabError> {
        HttpConnection::connect_unix(&self.plan().control_socket)?.get(path)
    }

    /// Returns what `status -o json` prints.
    pub fn status(&self) -> Result<Value, LabError> {
        self.get("/v1/status")
    }

    /// Returns the sessions that match the given `session list` filters, from the control socket.
    pub fn sessions(&self, filters: &[&str]) -> Result<Vec<Value>, LabError> {
        let path: String = format!("/v1/sessions?{}", query_string(filters));
        let mut lines: Vec<Value> =
            HttpConnection::connect_unix(&self.plan().control_socket)?.get_lines(&path)?;
        if lines.pop().is_none_or(|line| line["end"].is_null()) {
            return Err(LabError::CheckFailed(format!("the session list of {} is truncated", self.name())));
        }
        Ok(lines.iter_mut().map(|line| line["session"].take()).collect())
    }

    /// Returns the number of packets that the member has dropped for `reason`.
    pub fn drop_count(&self, reason: &str) -> Result<u64, LabError> {
        let drops = self.get("/v1/drops")?;
        let reasons = drops["reasons"].as_array().into_iter().flatten();
        let found = reasons.filter(|drop| drop["reason"] == reason).find_map(|drop| drop["packets"].as_u64());
        found.ok_or_else(|| LabError::CheckFailed(format!("no reason {reason} in `tidegate drops`")))
    }

    /// Returns metrics that are no older than this call. Sleeps first, because scrapes within 100 ms share a
    /// cached response.
    pub fn metrics(&self) -> Result<ScrapedMetrics, LabError> {
        std::thread::sleep(METRICS_CACHE_EXPIRY);
        ScrapedMetrics::scrape(&self.netns())
    }
}

/// Shortcuts for node 1, which is the only member in most labs.
impl Lab {
    /// See [`LabMember::tidegate`].
    pub fn tidegate(&self, arguments: &[&str]) -> Result<ProgramOutput, LabError> {
        self.member(1).tidegate(arguments)
    }

    /// See [`LabMember::json`].
    pub fn json(&self, command: &[&str]) -> Result<Value, LabError> {
        self.member(1).json(command)
    }

    /// See [`LabMember::get`].
    pub fn get(&self, path: &str) -> Result<Value, LabError> {
        self.member(1).get(path)
    }

    /// See [`LabMember::status`].
    pub fn status(&self) -> Result<Value, LabError> {
        self.member(1).status()
    }

    /// See [`LabMember::sessions`].
    pub fn sessions(&self, filters: &[&str]) -> Result<Vec<Value>, LabError> {
        self.member(1).sessions(filters)
    }

    /// See [`LabMember::drop_count`].
    pub fn drop_count(&self, reason: &str) -> Result<u64, LabError> {
        self.member(1).drop_count(reason)
    }

    /// See [`LabMember::metrics`].
    pub fn metrics(&self) -> Result<ScrapedMetrics, LabError> {
        self.member(1).metrics()
    }
}

/// Formats the error message for a failed command.
pub(super) fn describe_failure(arguments: &[&str], output: &ProgramOutput) -> String {
    let code = output.code.map_or("a signal".into(), |code| format!("exit code {code}"));
    format!("tidegate {} ended with {code}: {}", arguments.join(" "), output.stderr.trim_end())
}

/// Converts flags such as `--source-port 53 --local` to the API's `source_port=53&local=true`.
fn query_string(flags: &[&str]) -> String {
    let mut words = flags.iter().peekable();
    let mut parameters: Vec<String> = Vec::new();
    while let Some(flag) = words.next() {
        let value: &str = words.next_if(|word| !word.starts_with("--")).unwrap_or(&"true");
        parameters.push(format!("{}={value}", flag.trim_start_matches('-').replace('-', "_")));
    }
    parameters.join("&")
}

fn parse_sample(line: &str) -> Option<MetricSample> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = match series.split_once('{') {
        None => (series, BTreeMap::new()),
        Some((name, rest)) => (name, parse_labels(rest.strip_suffix('}')?)?),
    };
    Some(MetricSample { name: name.to_owned(), labels, value: value.parse().ok()? })
}

/// Parses labels such as `a="x",b="y"`. Values may contain commas and escaped quotes.
fn parse_labels(mut text: &str) -> Option<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    while !text.is_empty() {
        let (key, rest) = text.split_once("=\"")?;
        let mut value = String::new();
        let mut characters = rest.char_indices();
        let end = loop {
            match characters.next()? {
                (_, '\\') => value.push(characters.next()?.1),
                (at, '"') => break at,
                (_, character) => value.push(character),
            }
        };
        labels.insert(key.trim_start_matches(',').trim().to_owned(), value);
        text = &rest[end + 1..];
    }
    Some(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_aggregates_over_unspecified_labels() {
        let text = "# HELP x y\nx{port=\"a,\\\"b\",q=\"0\"} 2\nx{port=\"c\",q=\"0\"} 3.5\nx_total 7\n\n";
        let metrics = ScrapedMetrics::parse(text);
        assert_eq!(metrics.sum("x", &[]), Some(5.5));
        assert_eq!(metrics.sum("x", &[("port", "a,\"b")]), Some(2.0));
        assert_eq!(metrics.sum("x_total", &[]), Some(7.0));
        assert_eq!(metrics.sum("x", &[("port", "d")]), None);
    }
}
