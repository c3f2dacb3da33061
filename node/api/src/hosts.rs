//! Who has most sessions, packets, bytes and refused tries: `top --by`.

use super::{SessionQuery, UnansweredNode};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// What sessions and tries are added up by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Grouping {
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

/// Who comes first: who has most of this.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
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

/// The question. In a query string the filter's keys stand beside the others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub struct HostsQuery {
    /// What is added up by.
    pub by: Grouping,
    /// Who comes first.
    pub most: Measure,
    /// Rows, at most.
    pub limit: u16,
    /// For how long refused tries are counted: the answer takes that long.
    pub over_ms: u64,
    /// Which sessions and tries.
    #[serde(flatten)]
    pub filter: SessionQuery,
}

/// By hand, because serde reads no number and no flag of a query string beside a flattened part.
impl TryFrom<BTreeMap<String, String>> for HostsQuery {
    type Error = String;

    fn try_from(mut keys: BTreeMap<String, String>) -> Result<HostsQuery, String> {
        fn read<T: serde::de::DeserializeOwned>(
            key: &str,
            text: Option<String>,
            default: T,
        ) -> Result<T, String> {
            let Some(text) = text else { return Ok(default) };
            let value = text.parse::<u64>().map_or(Value::String(text), Value::from);
            serde_json::from_value(value).map_err(|e| format!("{key}: {e}"))
        }
        let by = read("by", keys.remove("by"), Grouping::default())?;
        let most = read("most", keys.remove("most"), Measure::default())?;
        let limit = read("limit", keys.remove("limit"), 20)?;
        let over_ms = read("over_ms", keys.remove("over_ms"), 2_000)?;
        let typed = keys.into_iter().map(|(key, text)| {
            let is_flag = matches!(&*key, "local" | "tunnel" | "resource_manager");
            let flag = text.parse::<bool>().ok().filter(|_| is_flag);
            (key, flag.map_or(Value::String(text), Value::Bool))
        });
        let filter = serde_json::from_value(Value::Object(typed.collect())).map_err(|e| e.to_string())?;
        Ok(HostsQuery { by, most, limit, over_ms, filter })
    }
}

/// The answer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TopHosts {
    /// What is added up by.
    pub by: Grouping,
    /// Who comes first.
    pub most: Measure,
    /// For how long refused tries were counted.
    pub over_ms: u64,
    /// The first ones.
    pub rows: Vec<HostRow>,
    /// The sums over all, also those that are no row.
    pub total: HostFigures,
    /// Whether rows may have more than is said: there were more of them, or more tries, than a node keeps apart.
    pub is_approximate: bool,
    /// Workers of this node that did not answer.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not answer: their part is missing.
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// One host, rule or port.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostRow {
    /// An address, `from/to/name` (`default` or `-` for tries that no rule refused), or such as `tcp/443`.
    pub name: String,
    /// What it has.
    #[serde(flatten)]
    pub figures: HostFigures,
}

/// What somebody has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostFigures {
    /// Live sessions.
    pub sessions: u64,
    /// Their packets since they began, of both directions.
    pub packets: u64,
    /// Their IP bytes, likewise.
    pub bytes: u64,
    /// First packets that were dropped during the look.
    pub refused: u64,
}

impl HostFigures {
    /// One of them.
    pub fn of(&self, measure: Measure) -> u64 {
        match measure {
            Measure::Sessions => self.sessions,
            Measure::Packets => self.packets,
            Measure::Bytes => self.bytes,
            Measure::Refused => self.refused,
        }
    }

    /// Adds another part.
    pub fn add(&mut self, other: &HostFigures) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.packets = self.packets.saturating_add(other.packets);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.refused = self.refused.saturating_add(other.refused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::question;

    #[test]
    fn the_question_survives_a_query_string() {
        // Red when a flag or a number of it is read as text, or an unknown key is passed over.
        let (destination_port, policy) = (Some("443".into()), Some("true".into()));
        let filter = SessionQuery {
            destination_port,
            policy,
            local: true,
            tunnel: true,
            resource_manager: true,
            ..SessionQuery::default()
        };
        let query = HostsQuery { by: Grouping::Port, most: Measure::Refused, limit: 7, over_ms: 500, filter };
        let read = |path: &str| {
            axum::extract::Query::<HostsQuery>::try_from_uri(&path.parse().unwrap()).map(|it| it.0)
        };
        assert_eq!(read(&question::asked(question::Hosts, &query).unwrap().0).unwrap(), query);
        assert!(read("/?by=colour").is_err() && read("/?colour=red").is_err() && read("/").is_ok());
    }
}
