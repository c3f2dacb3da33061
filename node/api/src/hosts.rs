//! API types for `top --by`, which ranks hosts, rules or ports by sessions, packets, bytes or refused
//! connection attempts.

use super::{SessionQuery, UnansweredNode};
use clap::ValueEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The key by which sessions and connection attempts are aggregated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum GroupBy {
    /// Source address.
    #[default]
    Source,
    /// Destination address.
    Destination,
    /// Matching policy rule.
    Rule,
    /// Protocol and destination port.
    Port,
}

/// The quantity by which hosts are ranked, highest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SortMeasure {
    /// Live sessions.
    #[default]
    Sessions,
    /// Packets of live sessions, in both directions.
    Packets,
    /// Bytes of live sessions, in both directions.
    Bytes,
    /// Connection attempts (first packets) dropped during the sampling period.
    Refused,
}

/// Query parameters for `top --by`, which include the session filters.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "BTreeMap<String, String>")]
#[schemars(!try_from, extend("required" = []))]
pub struct HostsQuery {
    /// The key to group by. The default is `source`.
    #[serde(rename = "by")]
    pub group_by: GroupBy,
    /// The measure to sort by, in descending order. The default is `sessions`.
    #[serde(rename = "most")]
    pub sort_by: SortMeasure,
    /// Maximum number of rows. The default is 20.
    pub limit: u16,
    /// The sampling period for refused attempts, in milliseconds. The response is delayed by this time. The
    /// default is 2000, and the maximum is one hour.
    #[serde(rename = "over_ms")]
    pub sample_period_ms: u64,
    /// A filter that selects the sessions and attempts to count.
    #[serde(flatten)]
    pub filter: SessionQuery,
}

/// Parses the query manually, because serde cannot read numbers or booleans from a query string for a struct
/// with a flattened field.
impl TryFrom<BTreeMap<String, String>> for HostsQuery {
    type Error = String;

    fn try_from(mut keys: BTreeMap<String, String>) -> Result<HostsQuery, String> {
        fn parse_param<T: serde::de::DeserializeOwned>(
            key: &str,
            text: Option<String>,
            default: T,
        ) -> Result<T, String> {
            let Some(text) = text else { return Ok(default) };
            let value = text.parse::<u64>().map_or(Value::String(text), Value::from);
            serde_json::from_value(value).map_err(|e| format!("{key}: {e}"))
        }
        let by = parse_param("by", keys.remove("by"), GroupBy::default())?;
        let sort_by = parse_param("most", keys.remove("most"), SortMeasure::default())?;
        let limit = parse_param("limit", keys.remove("limit"), 20)?;
        let sample_period_ms = parse_param("over_ms", keys.remove("over_ms"), 2_000)?;
        let typed = keys.into_iter().map(|(key, text)| {
            let is_flag = matches!(&*key, "local" | "tunnel" | "resource_manager");
            let flag = text.parse::<bool>().ok().filter(|_| is_flag);
            (key, flag.map_or(Value::String(text), Value::Bool))
        });
        let filter = serde_json::from_value(Value::Object(typed.collect())).map_err(|e| e.to_string())?;
        Ok(HostsQuery { group_by: by, sort_by, limit, sample_period_ms, filter })
    }
}

/// The response of `top --by`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TopHosts {
    /// The key that the rows are grouped by.
    #[serde(rename = "by")]
    pub group_by: GroupBy,
    /// The measure that the rows are sorted by.
    #[serde(rename = "most")]
    pub sort_by: SortMeasure,
    /// The sampling period for refused attempts, in milliseconds.
    #[serde(rename = "over_ms")]
    pub sample_period_ms: u64,
    /// The top rows, in descending order.
    pub rows: Vec<HostRow>,
    /// Totals over all keys, including those not listed in `rows`.
    pub total: HostCounters,
    /// True if the figures may be too low, because there were more keys or attempts than a node can track.
    pub is_approximate: bool,
    /// This node's workers that did not respond.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not respond, and whose figures are therefore missing.
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The figures for one host, rule or port.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct HostRow {
    /// An address, a rule as `from/to/name`, or a protocol and port such as `tcp/443`. When grouping by rule,
    /// attempts that matched no rule appear as `default` if the default deny refused them, and as `-`
    /// otherwise.
    pub name: String,
    #[serde(flatten)]
    pub counters: HostCounters,
}

/// Session and traffic counts for one row, or for the total.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct HostCounters {
    /// Live sessions.
    pub sessions: u64,
    /// Packets of the live sessions since they started, in both directions.
    pub packets: u64,
    /// IP bytes of the live sessions since they started, in both directions.
    pub bytes: u64,
    /// First packets dropped during the sampling period.
    #[serde(rename = "refused")]
    pub refused_attempts: u64,
}

impl HostCounters {
    /// Returns the figure for `measure`.
    pub fn count_for_measure(&self, measure: SortMeasure) -> u64 {
        match measure {
            SortMeasure::Sessions => self.sessions,
            SortMeasure::Packets => self.packets,
            SortMeasure::Bytes => self.bytes,
            SortMeasure::Refused => self.refused_attempts,
        }
    }

    /// Adds `other` to these figures, saturating on overflow.
    pub fn add(&mut self, other: &HostCounters) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.packets = self.packets.saturating_add(other.packets);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.refused_attempts = self.refused_attempts.saturating_add(other.refused_attempts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request;

    #[test]
    fn query_round_trips_through_query_string() {
        // Fails if a boolean or number in the query is parsed as a string, or if an unknown key is ignored.
        let (destination_port, policy) = (Some("443".into()), Some("true".into()));
        let filter = SessionQuery {
            destination_port,
            policy,
            local_table_only: true,
            tunnel: true,
            resource_manager: true,
            ..SessionQuery::default()
        };
        let query = HostsQuery {
            group_by: GroupBy::Port,
            sort_by: SortMeasure::Refused,
            limit: 7,
            sample_period_ms: 500,
            filter,
        };
        let parse_query = |path: &str| {
            axum::extract::Query::<HostsQuery>::try_from_uri(&path.parse().unwrap()).map(|it| it.0)
        };
        assert_eq!(
            parse_query(&request::encode_request(request::TopHosts, &query).unwrap().0).unwrap(),
            query
        );
        assert!(
            parse_query("/?by=colour").is_err()
                && parse_query("/?colour=red").is_err()
                && parse_query("/").is_ok()
        );
    }
}
