//! Impairments on the sync network: their description per pair of members, and the relay's control protocol.
//!
//! The relay (`relay.rs`) replaces the segment's bridge when the first request is made. It is a separate
//! process, so it outlives `tidegate-lab link`. Each request and response is one line of JSON on a socket in
//! the lab's directory. A response lists every directed path with its impairments and frame counters.

mod chance;
mod frame;
mod process;
mod relay;
mod switch;

pub use process::{link, run};

pub(super) use process::end_recorded;

use serde::{Deserialize, Serialize};

use super::Lab;
use super::plan::LabPlan;
use super::route::member_number;
use crate::LabError;

/// The maximum configurable delay.
const DELAY_MS_MAX: f64 = 10_000.0;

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
    pub const NOTHING: LinkChange = LinkChange {
        delay_ms: None,
        loss_pct: None,
        duplicate_pct: None,
        corrupt_pct: None,
        reorder_pct: None,
        cut: None,
    };

    /// Drops all frames.
    pub const CUT: LinkChange = LinkChange { cut: Some(true), ..LinkChange::NOTHING };

    /// Removes all impairments.
    pub const HEAL: LinkChange = LinkChange {
        delay_ms: Some(0.0),
        loss_pct: Some(0.0),
        duplicate_pct: Some(0.0),
        corrupt_pct: Some(0.0),
        reorder_pct: Some(0.0),
        cut: Some(false),
    };

    fn check(&self) -> Result<(), LabError> {
        let within = |option, value: Option<f64>, most: f64| match value {
            Some(value) if !(0.0..=most).contains(&value) => {
                Err(LabError::BadOption { option, reason: format!("{value} is not within 0 to {most}") })
            }
            _ => Ok(()),
        };
        within("delay", self.delay_ms, DELAY_MS_MAX)?;
        within("loss", self.loss_pct, 100.0)?;
        within("duplicate", self.duplicate_pct, 100.0)?;
        within("corrupt", self.corrupt_pct, 100.0)?;
        within("reorder", self.reorder_pct, 100.0)
    }

    fn apply(&self, to: &mut LinkImpairment) {
        let set = |field: &mut f64, value: Option<f64>| *field = value.unwrap_or(*field);
        set(&mut to.delay_ms, self.delay_ms);
        set(&mut to.loss_pct, self.loss_pct);
        set(&mut to.duplicate_pct, self.duplicate_pct);
        set(&mut to.corrupt_pct, self.corrupt_pct);
        set(&mut to.reorder_pct, self.reorder_pct);
        to.cut = self.cut.unwrap_or(to.cut);
    }
}

/// A request to the relay to change the impairments of some paths.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LinkOrder {
    /// The changes, which are applied in order.
    pub changes: Vec<(LinkWay, LinkChange)>,
    /// If set, reseeds the random number generators of all paths.
    pub seed: Option<u64>,
}

/// Selects directed paths between members. `None` matches every member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkWay {
    /// The sender's name.
    pub from: Option<String>,
    /// The receiver's name.
    pub to: Option<String>,
}

impl LinkWay {
    fn between(from: &str, to: &str) -> LinkWay {
        LinkWay { from: Some(from.to_owned()), to: Some(to.to_owned()) }
    }

    fn is(&self, from: &str, to: &str) -> bool {
        self.from.as_deref().is_none_or(|name| name == from)
            && self.to.as_deref().is_none_or(|name| name == to)
    }
}

/// The impairments and frame counters of one directed path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WayReport {
    /// The sender's name.
    pub from: String,
    /// The receiver's name.
    pub to: String,
    #[serde(flatten)]
    pub impairment: LinkImpairment,
    /// Frames delivered, including duplicates.
    pub delivered: u64,
    /// Frames dropped because the path was cut.
    pub cut_off: u64,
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
pub struct LinkReply {
    /// One report per directed path.
    pub ways: Vec<WayReport>,
}

impl LinkReply {
    /// Returns the report for the path from one member to another.
    pub fn way(&self, from: &str, to: &str) -> Option<&WayReport> {
        self.ways.iter().find(|way| way.from == from && way.to == to)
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
    fn order(&self, plan: &LabPlan) -> Result<LinkOrder, LabError> {
        self.change.check()?;
        let name = |text: &str| {
            let number = member_number(plan, text)?;
            plan.members().find(|member| member.number == number).map(|member| member.name.clone())
        };
        let bad = |option, reason: String| LabError::BadOption { option, reason };
        let nobody = |text: &str| bad("between", format!("{text:?} is no member of lab {}", plan.name));
        let named = |text: &String| name(text).ok_or_else(|| nobody(text));
        let names = self.between.iter().map(named).collect::<Result<Vec<_>, _>>()?;
        let mut changes = Vec::new();
        let ways = match &names[..] {
            [] if self.heal => vec![LinkWay::default()],
            [] if self.change == LinkChange::default() && self.cut.is_none() => Vec::new(),
            [a, b] if a != b => vec![LinkWay::between(a, b), LinkWay::between(b, a)],
            _ => return Err(bad("between", "name two members, such as node1,node2".into())),
        };
        let both = if self.heal { LinkChange::HEAL } else { self.change };
        changes.extend(ways.iter().map(|way| (way.clone(), both)));
        match &self.cut {
            None => (),
            Some(None) => changes.extend(ways.into_iter().map(|way| (way, LinkChange::CUT))),
            Some(Some(one)) => {
                let ends = one.split_once("-to-").and_then(|(from, to)| Some((name(from)?, name(to)?)));
                let way =
                    ends.map(|(from, to)| LinkWay::between(&from, &to)).filter(|way| ways.contains(way));
                let way = way.ok_or_else(|| {
                    bad("cut", format!("{one:?}: write A-to-B, both of them named by --between"))
                })?;
                changes.push((way, LinkChange::CUT));
            }
        }
        Ok(LinkOrder { changes, seed: self.seed })
    }
}

impl Lab {
    /// Changes the sync link between two members in both directions.
    pub fn link(&self, a: u32, b: u32, change: LinkChange) -> Result<LinkReply, LabError> {
        let (a, b) = (self.at(a).name(), self.at(b).name());
        self.order_link(LinkOrder {
            changes: [LinkWay::between(a, b), LinkWay::between(b, a)].map(|way| (way, change)).into(),
            seed: None,
        })
    }

    /// Changes the sync link from one member to another.
    pub fn link_one_way(&self, from: u32, to: u32, change: LinkChange) -> Result<LinkReply, LabError> {
        let way = LinkWay::between(self.at(from).name(), self.at(to).name());
        self.order_link(LinkOrder { changes: vec![(way, change)], seed: None })
    }

    /// Removes all impairments from the sync network.
    pub fn heal_links(&self) -> Result<LinkReply, LabError> {
        self.order_link(LinkOrder { changes: vec![(LinkWay::default(), LinkChange::HEAL)], seed: None })
    }

    fn order_link(&self, order: LinkOrder) -> Result<LinkReply, LabError> {
        order.changes.iter().try_for_each(|(_, change)| change.check())?;
        process::order(self.plan(), &order)
    }
}
