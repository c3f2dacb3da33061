//! Impairments on the sync network: their description per pair of members, and the relay's control protocol.
//!
//! The relay (`relay.rs`) replaces the segment's bridge when the first request is made. It is a separate
//! process, so it outlives `tidegate-lab link`. Each request and response is one line of JSON on a socket in
//! the lab's directory. A response lists every directed path with its impairments and frame counters.

mod frame;
mod process;
mod relay;
mod switch;

pub use process::{change_link, run_relay};

pub(super) use process::stop_relay;

use serde::{Deserialize, Serialize};

use super::Lab;
use super::plan::LabPlan;
use super::route::member_number;
use crate::LabError;

/// The maximum configurable delay.
const MAX_DELAY_MS: f64 = 10_000.0;

/// The impairments of the path from one member to another. Percentages refer to frames.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct LinkImpairment {
    /// The added latency.
    pub delay_ms: f64,
    /// The percentage of frames that are dropped.
    pub loss_pct: f64,
    /// The percentage of frames that are duplicated.
    pub duplicate_pct: f64,
    /// The percentage of frames in which one bit is flipped. For UDP, the bit is in the payload and the
    /// checksum is updated, so the corruption reaches the application. Non-IP frames are not changed, so that
    /// neighbour tables stay correct.
    pub corrupt_pct: f64,
    /// The percentage of frames that are delayed by another 1 to 10 ms, so that later frames overtake them.
    pub reorder_pct: f64,
    /// Drops all frames.
    pub cut: bool,
}

/// An update to a [`LinkImpairment`]. Fields that are `None` keep their value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct LinkChange {
    /// See [`LinkImpairment::delay_ms`].
    pub delay_ms: Option<f64>,
    /// See [`LinkImpairment::loss_pct`].
    pub loss_pct: Option<f64>,
    /// See [`LinkImpairment::duplicate_pct`].
    pub duplicate_pct: Option<f64>,
    /// See [`LinkImpairment::corrupt_pct`].
    pub corrupt_pct: Option<f64>,
    /// See [`LinkImpairment::reorder_pct`].
    pub reorder_pct: Option<f64>,
    /// See [`LinkImpairment::cut`].
    pub cut: Option<bool>,
}

impl LinkChange {
    /// Changes nothing.
    pub const NO_CHANGE: LinkChange = LinkChange {
        delay_ms: None,
        loss_pct: None,
        duplicate_pct: None,
        corrupt_pct: None,
        reorder_pct: None,
        cut: None,
    };

    /// Drops all frames.
    pub const CUT: LinkChange = LinkChange { cut: Some(true), ..LinkChange::NO_CHANGE };

    /// Removes all impairments.
    pub const HEAL: LinkChange = LinkChange {
        delay_ms: Some(0.0),
        loss_pct: Some(0.0),
        duplicate_pct: Some(0.0),
        corrupt_pct: Some(0.0),
        reorder_pct: Some(0.0),
        cut: Some(false),
    };

    fn validate(&self) -> Result<(), LabError> {
        let check_range = |option, value: Option<f64>, max: f64| match value {
            Some(value) if !(0.0..=max).contains(&value) => {
                Err(LabError::BadOption { option, reason: format!("{value} is not within 0 to {max}") })
            }
            _ => Ok(()),
        };
        check_range("delay", self.delay_ms, MAX_DELAY_MS)?;
        check_range("loss", self.loss_pct, 100.0)?;
        check_range("duplicate", self.duplicate_pct, 100.0)?;
        check_range("corrupt", self.corrupt_pct, 100.0)?;
        check_range("reorder", self.reorder_pct, 100.0)
    }

    fn apply(&self, impairment: &mut LinkImpairment) {
        let set = |field: &mut f64, value: Option<f64>| *field = value.unwrap_or(*field);
        set(&mut impairment.delay_ms, self.delay_ms);
        set(&mut impairment.loss_pct, self.loss_pct);
        set(&mut impairment.duplicate_pct, self.duplicate_pct);
        set(&mut impairment.corrupt_pct, self.corrupt_pct);
        set(&mut impairment.reorder_pct, self.reorder_pct);
        impairment.cut = self.cut.unwrap_or(impairment.cut);
    }
}

/// A request to the relay to change the impairments of some paths.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RelayRequest {
    /// The changes, which are applied in order.
    pub changes: Vec<(PathSelector, LinkChange)>,
    /// If set, reseeds the random number generators of all paths.
    pub seed: Option<u64>,
}

/// Selects directed paths between members. `None` matches every member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathSelector {
    /// The sender's name.
    pub from: Option<String>,
    /// The receiver's name.
    pub to: Option<String>,
}

impl PathSelector {
    fn between(from: &str, to: &str) -> PathSelector {
        PathSelector { from: Some(from.to_owned()), to: Some(to.to_owned()) }
    }

    fn matches(&self, from: &str, to: &str) -> bool {
        self.from.as_deref().is_none_or(|name| name == from)
            && self.to.as_deref().is_none_or(|name| name == to)
    }
}

/// The impairments and frame counters of one directed path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PathReport {
    /// The sender's name.
    pub from: String,
    /// The receiver's name.
    pub to: String,
    #[serde(flatten)]
    pub impairment: LinkImpairment,
    /// Frames delivered, including duplicates.
    pub delivered: u64,
    /// Frames dropped because the path was cut.
    #[serde(rename = "cut_off")]
    pub dropped_by_cut: u64,
    /// Frames dropped by the configured loss.
    pub lost: u64,
    /// Frames that were duplicated.
    pub duplicated: u64,
    /// Frames with a flipped bit.
    pub corrupted: u64,
    /// Frames that were delayed for reordering.
    pub reordered: u64,
    /// Frames dropped unintentionally, because the delay queue was full or the receiver's port did not accept
    /// them.
    pub overflowed: u64,
}

/// The relay's response.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RelayResponse {
    /// One report per directed path.
    #[serde(rename = "ways")]
    pub paths: Vec<PathReport>,
}

impl RelayResponse {
    /// Returns the report for the path from one member to another.
    pub fn path(&self, from: &str, to: &str) -> Option<&PathReport> {
        self.paths.iter().find(|path| path.from == from && path.to == to)
    }
}

/// The arguments of `tidegate-lab link`.
#[derive(Debug, Clone, Default)]
pub struct LinkRequest {
    /// `--between`: two members.
    pub between: Vec<String>,
    /// The change to apply in both directions.
    pub change: LinkChange,
    /// `--cut`, with an optional single direction such as `node1-to-node2`.
    pub cut: Option<Option<String>>,
    /// `--heal`: removes the impairments between the two members, or everywhere if none are named.
    pub heal: bool,
    /// `--seed`.
    pub seed: Option<u64>,
}

impl LinkRequest {
    fn to_relay_request(&self, plan: &LabPlan) -> Result<RelayRequest, LabError> {
        self.change.validate()?;
        let member_name = |text: &str| {
            let number = member_number(plan, text)?;
            plan.members().find(|member| member.number == number).map(|member| member.name.clone())
        };
        let bad_option = |option, reason: String| LabError::BadOption { option, reason };
        let unknown_member =
            |text: &str| bad_option("between", format!("{text:?} is no member of lab {}", plan.name));
        let resolve = |text: &String| member_name(text).ok_or_else(|| unknown_member(text));
        let names = self.between.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
        let mut changes = Vec::new();
        let paths = match &names[..] {
            [] if self.heal => vec![PathSelector::default()],
            [] if self.change == LinkChange::default() && self.cut.is_none() => Vec::new(),
            [a, b] if a != b => vec![PathSelector::between(a, b), PathSelector::between(b, a)],
            _ => return Err(bad_option("between", "name two members, such as node1,node2".into())),
        };
        let change = if self.heal { LinkChange::HEAL } else { self.change };
        changes.extend(paths.iter().map(|path| (path.clone(), change)));
        match &self.cut {
            None => (),
            Some(None) => changes.extend(paths.into_iter().map(|path| (path, LinkChange::CUT))),
            Some(Some(direction)) => {
                let endpoints = direction
                    .split_once("-to-")
                    .and_then(|(from, to)| Some((member_name(from)?, member_name(to)?)));
                let path = endpoints
                    .map(|(from, to)| PathSelector::between(&from, &to))
                    .filter(|path| paths.contains(path));
                let path = path.ok_or_else(|| {
                    bad_option("cut", format!("{direction:?}: write A-to-B, both of them named by --between"))
                })?;
                changes.push((path, LinkChange::CUT));
            }
        }
        Ok(RelayRequest { changes, seed: self.seed })
    }
}

impl Lab {
    /// Changes the sync link between two members in both directions.
    pub fn change_link(&self, a: u32, b: u32, change: LinkChange) -> Result<RelayResponse, LabError> {
        let (a, b) = (self.member(a).name(), self.member(b).name());
        self.send_relay_request(RelayRequest {
            changes: [PathSelector::between(a, b), PathSelector::between(b, a)]
                .map(|path| (path, change))
                .into(),
            seed: None,
        })
    }

    /// Changes the sync link from one member to another.
    pub fn change_link_one_way(
        &self,
        from: u32,
        to: u32,
        change: LinkChange,
    ) -> Result<RelayResponse, LabError> {
        let path = PathSelector::between(self.member(from).name(), self.member(to).name());
        self.send_relay_request(RelayRequest { changes: vec![(path, change)], seed: None })
    }

    /// Removes all impairments from the sync network.
    pub fn heal_links(&self) -> Result<RelayResponse, LabError> {
        self.send_relay_request(RelayRequest {
            changes: vec![(PathSelector::default(), LinkChange::HEAL)],
            seed: None,
        })
    }

    fn send_relay_request(&self, request: RelayRequest) -> Result<RelayResponse, LabError> {
        request.changes.iter().try_for_each(|(_, change)| change.validate())?;
        process::request_relay(self.plan(), &request)
    }
}
