//! Writes the firewall rules.
//!
//! FortiOS evaluates a flow to a VIP only against policies that refer to the VIP and deny policies with
//! `match-vip`. Other flows are evaluated only against the policies for ordinary addresses. The rules
//! therefore form two sections, each in source order: first the rules for translated flows, ending with a
//! deny, and then all other rules.

use super::super::ImportRefusal;
use super::super::draft::{DraftRule, NameBook};
use super::super::report::Effect;
use super::Doubt;
use super::addresses::{self, Prefixes};
use super::forwards::Forward;
use super::output::Output;
use super::policy::{Leaves, MatchVip, Policy};
use super::terms::{Service, Term};
use super::vips::{Outside, Target, Vip, Vips};
use super::zones::{self, ANY, Zones};
use crate::read_rules::RULES_MAX;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Maximum length of a rule description, in bytes.
const DESCRIPTION_MAX: usize = 255;

/// The flows that an enabled rule permits. Source NAT rules are derived from these.
#[derive(Debug)]
pub(super) struct Permit<'p, 't> {
    pub(super) from: String,
    pub(super) to: String,
    /// `None` for the rule that permits all intrazone traffic.
    pub(super) policy: Option<&'p Policy<'t>>,
    pub(super) destination: Vec<Rc<Prefixes>>,
    /// True if the rule permits all services between its addresses. Always false for a rule for traffic to a
    /// VIP.
    pub(super) is_whole: bool,
}

/// The match criteria of a policy, or a subset of them such as the flows to one VIP.
struct Part<'a> {
    from: &'a [String],
    destination: &'a [Rc<Prefixes>],
    services: &'a [Rc<Service>],
    is_translated: bool,
    is_widened: bool,
}

struct RuleWriter<'w, 'r, 'p, 't> {
    out: &'w mut Output<'r>,
    /// Rule name allocators, one for each pair of source and destination zone.
    names: BTreeMap<(String, String), NameBook>,
    permits: Vec<Permit<'p, 't>>,
}

/// Writes all firewall rules, and returns the permitted flows for source NAT.
pub(super) fn write<'p, 't>(
    policies: &'p [Policy<'t>],
    (vips, forwards): (&Vips<'t>, &[Forward]),
    zones: &Zones<'t>,
    out: &mut Output<'_>,
) -> Result<Vec<Permit<'p, 't>>, ImportRefusal> {
    let mut writer = RuleWriter { out, names: BTreeMap::new(), permits: Vec::new() };
    let policies: Vec<&Policy<'t>> = policies.iter().filter(|policy| policy.matches_flows()).collect();
    let live = vips.all.iter().zip(forwards).filter_map(|(vip, forward)| Some((vip, forward.target()?)));
    let live: Vec<(&Vip<'t>, Target)> = live.collect();
    // For each source zone, find the index of the last policy that permits traffic to a VIP. A later
    // `match-vip` deny needs no rule, because the VIP section ends with a deny anyway.
    let mut last_permit: BTreeMap<&str, usize> = BTreeMap::new();
    for (at, policy) in
        policies.iter().enumerate().filter(|(_, policy)| policy.permits() && !policy.vips.is_empty())
    {
        last_permit.extend(policy.from.iter().map(|zone| (zone.as_str(), at)));
    }
    for (at, policy) in policies.iter().enumerate() {
        writer.named_vips(policy, vips, forwards)?;
        let is_its = |zone: &str| zone == ANY || policy.from.iter().any(|own| own == zone || own == ANY);
        if policy.match_vip != MatchVip::No
            && last_permit.iter().any(|(zone, last)| *last > at && is_its(zone))
        {
            writer.other_vips(policy, &live)?;
        }
    }
    writer.close_vips(vips, forwards, &live);
    for policy in policies
        .iter()
        .filter(|policy| !policy.destination.is_empty() && !policy.entry.is_on("match-vip-only"))
    {
        writer.rules(policy, &Part::of(policy))?;
    }
    writer.within_zones(zones);
    writer.full_cones(&policies);
    Ok(writer.permits)
}

impl<'a> Part<'a> {
    fn of(policy: &'a Policy<'_>) -> Self {
        let Policy { from, destination, services, is_widened, .. } = policy;
        Part { from, destination, services, is_translated: false, is_widened: *is_widened }
    }
}

impl<'p, 't> RuleWriter<'_, '_, 'p, 't> {
    /// Writes the policy's rules for the VIPs that it refers to.
    fn named_vips(
        &mut self,
        policy: &'p Policy<'t>,
        vips: &Vips<'t>,
        forwards: &[Forward],
    ) -> Result<(), ImportRefusal> {
        let mut lost = Vec::new();
        for (vip, forward) in policy.vips.iter().map(|at| (&vips.all[*at], &forwards[*at])) {
            match (forward, forward.target()) {
                (Forward::Lost(doubt), _) => lost.push(doubt.clone()),
                (_, Some(_)) if zones::common(&policy.from, &vip.from).is_empty() => {
                    let said =
                        format!("VIP {} does not apply to the policy's source interface", vip.entry.name);
                    lost.push(Doubt::new(policy.entry.line_of("dstaddr"), said));
                }
                (_, Some(target)) => self.vip(policy, (vip, target), policy.is_widened)?,
                // Write a disabled rule, so that the operator can enable it later.
                _ if !policy.is_enabled => {
                    vip.target.iter().try_for_each(|target| self.vip(policy, (vip, *target), false))?;
                }
                _ => {}
            }
        }
        let is_all = lost.len() == policy.vips.len() && policy.destination.is_empty();
        for doubt in lost.iter().filter(|_| policy.permits() && policy.is_enabled) {
            self.out.differs(doubt, if is_all { Effect::LeftOut } else { Effect::PermitsLess }, &policy.name);
        }
        Ok(())
    }

    /// Writes the rules that apply a deny policy with `match-vip` to the imported VIPs.
    fn other_vips(
        &mut self,
        policy: &'p Policy<'t>,
        live: &[(&Vip<'t>, Target)],
    ) -> Result<(), ImportRefusal> {
        let before = self.out.draft.rule.len();
        let mut doubts = Vec::new();
        if policy.match_vip == MatchVip::Perhaps {
            let said = "this deny policy now also blocks traffic to VIPs. Only some FortiOS releases do \
                that by default, and the file does not name its release. Import a backup that includes the \
                `#config-version` line";
            doubts.push(Doubt::new(policy.entry.line, said));
        }
        let is_widened = policy.is_widened || !doubts.is_empty();
        if !policy.is_acl && addresses::hold(&policy.destination, &addresses::Family::V4.all()) {
            if !live.is_empty() {
                self.rules(policy, &Part { is_translated: true, is_widened, ..Part::of(policy) })?;
            }
        } else {
            for (vip, target) in live {
                let Some(is_exact) = policy.reaches(vip, *target) else { continue };
                if !is_exact {
                    let said = "this deny policy covers only some of a VIP's addresses (external or \
                        mapped), but the imported rule denies traffic to the whole VIP";
                    doubts.push(Doubt::new(policy.entry.line_of("dstaddr"), said));
                }
                self.vip(policy, (vip, *target), is_widened || !is_exact)?;
            }
        }
        if policy.is_enabled && self.out.draft.rule.len() > before {
            doubts.iter().for_each(|doubt| self.out.differs(doubt, Effect::DeniesMore, &policy.name));
        }
        Ok(())
    }

    /// Writes the policy's rules for one VIP. The rules match the server and only this VIP's mapped ports,
    /// because other VIPs may map to other ports of the server.
    fn vip(
        &mut self,
        policy: &'p Policy<'t>,
        (vip, target): (&Vip<'t>, Target),
        is_widened: bool,
    ) -> Result<(), ImportRefusal> {
        let narrowed = |service: &Rc<Service>| match policy.real_terms(service, vip) {
            common if common == service.terms => Some(service.clone()),
            common => Service::of(&vip.entry.name, common, service.timeout),
        };
        let services: Vec<Rc<Service>> = policy.services.iter().filter_map(narrowed).collect();
        if services.is_empty() && !policy.permits() {
            return Ok(());
        }
        if services.is_empty() {
            let said = format!(
                "no rule was created for this policy's traffic to VIP `{}`. The VIP does not forward to any \
                 port in the policy's `service` list",
                vip.entry.name
            );
            self.out.report.notes.push((policy.entry.line_of("service"), said));
            return Ok(());
        }
        let from = &zones::common(&policy.from, &vip.from);
        let destination = &[Prefixes::new("", target.servers.nets())];
        self.rules(policy, &Part { from, destination, services: &services, is_translated: true, is_widened })
    }

    /// Ends the VIP section with deny rules, so that a later rule for `all` or for the server cannot permit
    /// traffic to a VIP.
    fn close_vips(&mut self, vips: &Vips<'t>, forwards: &[Forward], live: &[(&Vip<'t>, Target)]) {
        if !live.is_empty() {
            let servers = live.iter().flat_map(|(_, target)| target.servers.nets()).collect();
            let destination = self.out.addresses(&[Prefixes::new("vip-servers", servers)]);
            let said = "Internal hosts may be unable to reach a VIP (hairpin NAT). If they need to, give \
                the VIP `set extintf any` in FortiOS. Then add a FortiOS policy from their zone to the VIP, \
                and import again";
            self.out.report.remarks.push(said.to_owned());
            let said = "this rule denies all VIP traffic that the rules above do not permit";
            self.push(DraftRule {
                destination,
                translated: true,
                ..own_rule("other-vips", (ANY, ANY), "deny", said)
            });
        }
        // Deny the untranslated flows of VIPs that were imported only partly or not at all. FortiOS
        // translated these flows, but without a NAT rule they would be forwarded to the external address
        // itself.
        for (vip, forward) in vips.all.iter().zip(forwards) {
            let (Outside::Addresses(range), Forward::Lost(_) | Forward::Narrowed(_)) = (vip.outside, forward)
            else {
                continue;
            };
            let Some(service) = Service::of(&format!("{}-outside", vip.entry.name), vip.terms.clone(), None)
            else {
                continue;
            };
            for from in &vip.from {
                let mut rule = own_rule(
                    &vip.entry.name,
                    (from, ANY),
                    "deny",
                    "denies traffic to a VIP where its port forwarding or NAT could not be imported",
                );
                rule.destination = self.out.addresses(&[Prefixes::new("", range.nets())]);
                rule.application = self.out.applications(std::slice::from_ref(&service));
                if !vip.clients.is_empty() {
                    rule.source = self.out.addresses(&[Prefixes::new("", vip.clients.clone())]);
                }
                self.push(rule);
            }
        }
    }

    /// Writes the rules for `intrazone allow`. These follow the policy rules, so that explicit intrazone
    /// policies take precedence.
    fn within_zones(&mut self, zones: &Zones<'t>) {
        for zone in zones.all().filter(|zone| zone.allows_within) {
            zone.conditions.iter().for_each(|doubt| self.out.differs(doubt, Effect::LeftOut, "intrazone"));
            if zone.conditions.is_empty() {
                self.push(own_rule("intrazone", (&zone.name, &zone.name), "permit", "set intrazone allow"));
                let (from, to) = (zone.name.clone(), zone.name.clone());
                let destination = vec![Prefixes::new("", vec![addresses::Family::V4.all()])];
                self.permits.push(Permit { from, to, policy: None, destination, is_whole: true });
            }
        }
    }

    /// Writes permit rules for inbound UDP flows through full-cone NAT. With `permit-any-host`, FortiOS lets
    /// outside hosts reach a mapped port without a policy, but Tidegate requires a rule.
    fn full_cones(&mut self, policies: &[&Policy<'t>]) {
        let has_cone =
            |policy: &&&Policy<'t>| matches!(policy.leaves, Leaves::Pool(pool) if pool.is_full_cone());
        for policy in policies.iter().filter(|policy| policy.is_enabled).filter(has_cone) {
            let destination = self.out.addresses(&policy.source);
            for (from, to) in policy.to.iter().flat_map(|to| policy.from.iter().map(move |from| (to, from))) {
                let rule = own_rule(
                    &format!("{}-callers", policy.name),
                    (from, to),
                    "permit",
                    "set permit-any-host enable",
                );
                let application = vec!["udp-any".to_owned()];
                self.push(DraftRule {
                    destination: destination.clone(),
                    application,
                    translated: true,
                    ..rule
                });
            }
        }
    }

    /// Writes one rule for each pair of source and destination zone.
    fn rules(&mut self, policy: &'p Policy<'t>, part: &Part<'_>) -> Result<(), ImportRefusal> {
        let entry = policy.entry;
        if self.out.draft.rule.len() + part.from.len() * policy.to.len() > RULES_MAX {
            let said = format!(
                "importing this FortiOS policy would exceed the limit of {RULES_MAX} rules in total (each \
                 pair of interfaces needs its own rule)"
            );
            return Err(ImportRefusal::new(entry.line, said)
                .help("group interfaces into zones with `config system zone`"));
        }
        let rule = DraftRule {
            name: policy.name.clone(),
            source: self.out.addresses(&policy.source),
            destination: self.out.addresses(part.destination),
            application: self.out.applications(part.services),
            action: policy.action,
            session_ttl: policy.session_ttl,
            translated: part.is_translated,
            log: entry.word("logtraffic") == Some("all"),
            enabled: (!policy.is_enabled).then_some(false),
            description: Some(description(policy)),
            widened: part.is_widened,
            ..DraftRule::default()
        };
        let is_whole =
            !part.is_translated && part.services.iter().any(|service| service.terms.contains(&Term::ALL));
        for (from, to) in part.from.iter().flat_map(|from| policy.to.iter().map(move |to| (from, to))) {
            self.push(DraftRule { from: from.clone(), to: to.clone(), ..rule.clone() });
            if !policy.permits() || !policy.is_enabled {
                continue;
            }
            // Hairpin NAT: a client in the server's zone is translated to the virtual address in that zone,
            // so that replies return through the firewall.
            if part.is_translated && from == to && to != ANY {
                self.out.own_addresses.insert(to.clone());
            }
            let (from, to, destination) = (from.clone(), to.clone(), part.destination.to_vec());
            self.permits.push(Permit { from, to, policy: Some(policy), destination, is_whole });
        }
        Ok(())
    }

    fn push(&mut self, mut rule: DraftRule) {
        let names = self.names.entry((rule.from.clone(), rule.to.clone())).or_default();
        rule.name = names.name(&rule.name, |_| true);
        self.out.draft.rule.push(rule);
    }
}

/// Returns a rule that has no corresponding FortiOS policy and matches all flows between two zones. `why`
/// becomes its description.
fn own_rule(name: &str, (from, to): (&str, &str), action: &'static str, why: &str) -> DraftRule {
    let any = || vec![ANY.to_owned()];
    DraftRule {
        name: name.to_owned(),
        from: from.to_owned(),
        to: to.to_owned(),
        source: any(),
        destination: any(),
        application: any(),
        action,
        description: Some(why.to_owned()),
        ..DraftRule::default()
    }
}

/// Returns a rule description with the policy's number, by which operators know it, and its comment.
fn description(policy: &Policy<'_>) -> String {
    let comment = policy.entry.word("comments").map(|comment| format!(": {comment}")).unwrap_or_default();
    let kind = if policy.is_acl { "access list" } else { "policy" };
    let mut text = String::new();
    for c in
        format!("{kind} {}{comment}", policy.entry.name).chars().map(|c| if c.is_control() { ' ' } else { c })
    {
        if text.len() + c.len_utf8() > DESCRIPTION_MAX {
            break;
        }
        text.push(c);
    }
    text
}
