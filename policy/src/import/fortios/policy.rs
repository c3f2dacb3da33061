//! A policy with its names looked up, and with the verdict that it gets here.

use super::super::draft::DraftSeconds;
use super::addresses::{self, Family, Prefixes};
use super::pools::Pool;
use super::tables::Entry;
use super::terms::{self, Service, Term};
use super::vips::{Outside, Target, Vip};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The source address that permitted flows leave with.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Leaves<'t> {
    Keep,
    Interface,
    Pool(Pool<'t>),
}

/// Whether a deny is for flows to VIPs that it does not name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MatchVip {
    No,
    Yes,
    /// That depends on the release, and the file does not say it.
    Perhaps,
}

/// A policy as it is here: a permit with what it surely matches, a deny with all that it may.
#[derive(Debug)]
pub(super) struct Policy<'t> {
    pub(super) entry: &'t Entry,
    /// What its rules are called.
    pub(super) name: String,
    pub(super) action: &'static str,
    pub(super) is_enabled: bool,
    /// It denies more than in the source.
    pub(super) is_widened: bool,
    /// Zones here, or `any`.
    pub(super) from: Vec<String>,
    pub(super) to: Vec<String>,
    pub(super) source: Vec<Rc<Prefixes>>,
    /// Without VIPs.
    pub(super) destination: Vec<Rc<Prefixes>>,
    /// Places in the list of all VIPs.
    pub(super) vips: BTreeSet<usize>,
    pub(super) match_vip: MatchVip,
    /// An entry of an access list: it sees flows before translation.
    pub(super) is_acl: bool,
    pub(super) services: Vec<Rc<Service>>,
    pub(super) session_ttl: Option<DraftSeconds>,
    pub(super) leaves: Leaves<'t>,
}

impl Policy<'_> {
    pub(super) fn permits(&self) -> bool {
        self.action == "permit"
    }

    /// Whether it matches any flow here.
    pub(super) fn matches_flows(&self) -> bool {
        let has_destination = !self.destination.is_empty() || !self.vips.is_empty();
        let lists = [self.from.len(), self.to.len(), self.source.len(), self.services.len()];
        has_destination && !lists.contains(&0)
    }

    /// Whether it denies flows of a VIP by its addresses, and if so, whether that is sure.
    pub(super) fn reaches(&self, vip: &Vip<'_>, target: Target) -> Option<bool> {
        if self.match_vip == MatchVip::No {
            return None;
        }
        // Texts of the vendor disagree on whether a policy sees the outside address, or the server's: both count here.
        let mut nets = if self.is_acl { Vec::new() } else { target.servers.nets() };
        match vip.outside {
            Outside::Addresses(range) => nets.extend(range.nets()),
            _ => nets.push(Family::V4.all()),
        }
        let is_touched = nets.iter().any(|net| addresses::touch(&self.destination, net));
        is_touched.then(|| nets.iter().all(|net| addresses::hold(&self.destination, net)))
    }

    /// The flows of a VIP that one of its services matches, as the server gets them. Policies name the server's ports.
    pub(super) fn real_terms(&self, service: &Service, vip: &Vip<'_>) -> Vec<Term> {
        match &vip.target {
            Ok(target) if self.is_acl => terms::common(&service.terms, &vip.terms)
                .iter()
                .map(|term| term.shifted(target.shift))
                .collect(),
            _ => terms::common(&service.terms, &vip.real_terms()),
        }
    }
}
