//! Resolves Junos applications and application sets, and writes the equivalent Tidegate applications.

use super::super::draft::{DraftApplication, DraftPolicy, DraftTerm, DraftTimeout, NameAllocator};
use super::predefined::PREDEFINED_APPLICATIONS;
use super::terms::{self, ParsedTerm, TrafficUpperBound};
use super::tree::{ConfigTree, StatementId};
use super::{MatchBound, RuleFieldValue, UnsupportedConstruct};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::NODE_SERVICES;
use tidegate_rules::addr::proto;
use tidegate_rules::predefined;
use tidegate_rules::predefined::FTP_CONTROL_PORT;

/// Maximum nesting depth of application sets.
const MAX_SET_DEPTH: u32 = 32;
/// Maximum number of terms in a Tidegate application.
pub(super) const MAX_TERMS_PER_APPLICATION: usize = 1024;
/// Maximum number of applications in a Tidegate rule.
const MAX_APPLICATIONS_PER_RULE: usize = 1024;
const TCP: u32 = proto::TCP as u32;
/// Protocols for which a predefined Tidegate application matches all traffic.
const PREDEFINED_APPLICATION_BY_PROTOCOL: [(u32, &str); 5] =
    [(TCP, "tcp-any"), (17, "udp-any"), (132, "sctp-any"), (47, "gre"), (50, "esp")];

/// A resolved application or application set.
#[derive(Clone, Debug, Default)]
struct ResolvedApplication {
    /// Names of the Tidegate applications for the traffic that this application certainly matches.
    definitely_matched_application_names: Vec<String>,
    /// The terms of the applications in `definitely_matched_application_names`.
    terms: BTreeSet<DraftTerm>,
    /// Additional traffic that the application may match.
    possibly_matched_traffic: BTreeSet<TrafficUpperBound>,
    unsupported_constructs: Vec<UnsupportedConstruct>,
}

/// All applications of a configuration.
pub(super) struct ApplicationResolver<'a, 't> {
    tree: &'a ConfigTree<'t>,
    config_root: StatementId,
    resolved_by_name: BTreeMap<String, Rc<ResolvedApplication>>,
    /// Names of the applications that were generated for deny rules, to cover uncertain matches or the flows
    /// of skipped NAT rules. Keyed by the traffic that they match.
    generated_names_by_upper_bound: BTreeMap<TrafficUpperBound, String>,
    name_allocator: NameAllocator,
    ftp_alg_disabled: bool,
}

impl<'a, 't> ApplicationResolver<'a, 't> {
    /// Creates the resolver, and writes all applications that the configuration defines to `draft`.
    pub(super) fn new(
        tree: &'a ConfigTree<'t>,
        config_root: StatementId,
        ftp_alg_disabled: bool,
        draft: &mut DraftPolicy,
    ) -> Self {
        let mut applications = ApplicationResolver {
            tree,
            config_root,
            resolved_by_name: BTreeMap::new(),
            generated_names_by_upper_bound: BTreeMap::new(),
            name_allocator: NameAllocator::default(),
            ftp_alg_disabled,
        };
        for definition in tree.active_children_at(config_root, &["applications", "application"]) {
            applications.resolve(tree.word(definition), MAX_SET_DEPTH, draft);
        }
        applications
    }

    /// Returns a rule's application list for the names under `list`, and writes applications as needed.
    pub(super) fn resolve_rule_applications(
        &mut self,
        list: Option<StatementId>,
        bound: MatchBound,
        draft: &mut DraftPolicy,
        unsupported: &mut Vec<UnsupportedConstruct>,
    ) -> RuleFieldValue {
        let tree = self.tree;
        let Some(list) = list else { return RuleFieldValue::Any };
        let mut names = Vec::new();
        let mut upper_bounds = BTreeSet::new();
        for value in tree.active_children(list) {
            let name = tree.word(value);
            if name == "any" {
                return RuleFieldValue::Any;
            }
            let Some(app) = self.resolve(name, MAX_SET_DEPTH, draft) else {
                let reason = format!(
                    "application {name} is not defined in the file and is not a known predefined Junos \
                     application"
                );
                unsupported.push(UnsupportedConstruct::new(tree.line(value), reason));
                upper_bounds.insert(TrafficUpperBound::Any);
                continue;
            };
            // Predefined applications have no source line, so report the line that refers to them.
            let with_line = |cause: &UnsupportedConstruct| UnsupportedConstruct {
                line: if cause.line == 0 { tree.line(value) } else { cause.line },
                ..cause.clone()
            };
            unsupported.extend(app.unsupported_constructs.iter().map(with_line));
            names.extend(app.definitely_matched_application_names.iter().cloned());
            upper_bounds.extend(app.possibly_matched_traffic.iter().cloned());
        }
        if bound == MatchBound::Possible {
            if upper_bounds.contains(&TrafficUpperBound::Any) {
                return RuleFieldValue::Any;
            }
            names.extend(
                upper_bounds
                    .into_iter()
                    .map(|upper_bound| self.get_or_write_superset_application(upper_bound, draft)),
            );
        }
        match RuleFieldValue::from_names(names) {
            RuleFieldValue::Names(mut names) if names.len() > MAX_APPLICATIONS_PER_RULE => {
                let reason: String =
                    format!("a Tidegate rule can list at most {MAX_APPLICATIONS_PER_RULE} applications");
                unsupported.push(UnsupportedConstruct::new(tree.line(list), reason));
                names.truncate(MAX_APPLICATIONS_PER_RULE);
                if bound == MatchBound::Certain { RuleFieldValue::Names(names) } else { RuleFieldValue::Any }
            }
            value => value,
        }
    }

    /// Returns the exact terms of the named applications, or the reason why they cannot be determined.
    pub(super) fn fully_supported_terms(&mut self, names: &[&str]) -> Result<Vec<DraftTerm>, String> {
        let mut terms = Vec::new();
        for name in names {
            let app = self.resolve(name, MAX_SET_DEPTH, &mut DraftPolicy::default());
            let app = app.filter(|app| app.unsupported_constructs.is_empty() && !app.terms.is_empty());
            terms.extend(
                app.ok_or(format!("application {name} is unknown or only partly supported"))?
                    .terms
                    .iter()
                    .cloned(),
            );
        }
        Ok(terms)
    }

    /// Returns the name of an application that matches at least `terms`, writing it if needed. Returns `any`
    /// if `terms` is empty or has more than `MAX_TERMS_PER_APPLICATION` elements.
    pub(super) fn get_or_create_application_matching_terms(
        &mut self,
        name: &str,
        terms: Vec<DraftTerm>,
        draft: &mut DraftPolicy,
    ) -> String {
        let is_within_limit = (1..=MAX_TERMS_PER_APPLICATION).contains(&terms.len());
        self.get_or_write_superset_application(
            if is_within_limit {
                TrafficUpperBound::Terms(name.to_owned(), terms)
            } else {
                TrafficUpperBound::Any
            },
            draft,
        )
    }

    fn get_or_write_superset_application(
        &mut self,
        upper_bound: TrafficUpperBound,
        draft: &mut DraftPolicy,
    ) -> String {
        if let Some(name) = self.generated_names_by_upper_bound.get(&upper_bound) {
            return name.clone();
        }
        let (base_name, terms) = match &upper_bound {
            TrafficUpperBound::Protocol(protocol) => {
                match PREDEFINED_APPLICATION_BY_PROTOCOL.iter().find(|(number, _)| number == protocol) {
                    Some((_, builtin_name)) => return (*builtin_name).to_owned(),
                    None => (
                        format!("protocol-{protocol}"),
                        vec![DraftTerm { protocol: *protocol, ..DraftTerm::default() }],
                    ),
                }
            }
            TrafficUpperBound::Terms(name, terms) => (name.clone(), terms.clone()),
            TrafficUpperBound::Any => return "any".to_owned(),
        };
        let name = self.write_application(
            &base_name,
            DraftApplication { term: terms, ..DraftApplication::default() },
            draft,
        );
        self.generated_names_by_upper_bound.insert(upper_bound, name.clone());
        name
    }

    fn write_application(
        &mut self,
        base_name: &str,
        application: DraftApplication,
        draft: &mut DraftPolicy,
    ) -> String {
        // In a zone's `services`, an application would replace the node service of the same name.
        let name: String = self.name_allocator.allocate(base_name, |name| {
            predefined::find_by_exact_name(name).is_none()
                && NODE_SERVICES.iter().all(|service| service.name != name)
        });
        draft.application.push(DraftApplication { name: name.clone(), ..application });
        name
    }

    /// Resolves an application or application set by name. Returns `None` if it is neither defined nor
    /// predefined.
    fn resolve(
        &mut self,
        name: &str,
        depth: u32,
        draft: &mut DraftPolicy,
    ) -> Option<Rc<ResolvedApplication>> {
        if let Some(cached) = self.resolved_by_name.get(name) {
            return Some(cached.clone());
        }
        let tree = self.tree;
        let app = if let Some(definition) =
            tree.find_active_path(self.config_root, &["applications", "application", name])
        {
            self.resolve_custom(definition, draft)
        } else if let Some(set) =
            tree.find_active_path(self.config_root, &["applications", "application-set", name])
        {
            let unresolved = |reason: &str| ResolvedApplication {
                possibly_matched_traffic: [TrafficUpperBound::Any].into(),
                unsupported_constructs: vec![UnsupportedConstruct::new(
                    tree.line(set),
                    format!("application set {name} {reason}"),
                )],
                ..ResolvedApplication::default()
            };
            if depth == 0 {
                unresolved("is nested too deeply")
            } else {
                // Cache a placeholder first, so that a set that contains itself resolves to this error.
                self.resolved_by_name.insert(name.to_owned(), Rc::new(unresolved("contains itself")));
                self.resolve_members(set, depth - 1, draft)
            }
        } else {
            self.resolve_predefined(name, None, draft)?
        };
        let app = Rc::new(app);
        self.resolved_by_name.insert(name.to_owned(), app.clone());
        Some(app)
    }

    fn resolve_members(
        &mut self,
        set: StatementId,
        depth: u32,
        draft: &mut DraftPolicy,
    ) -> ResolvedApplication {
        let tree = self.tree;
        let mut combined = ResolvedApplication::default();
        let members = ["application", "application-set"]
            .map(|kind| tree.active_children_at(set, &[kind]).collect::<Vec<_>>());
        for member in members.into_iter().flatten() {
            let name = tree.word(member);
            match self.resolve(name, depth, draft) {
                Some(app) => {
                    combined
                        .definitely_matched_application_names
                        .extend(app.definitely_matched_application_names.iter().cloned());
                    combined.terms.extend(app.terms.iter().cloned());
                    combined.possibly_matched_traffic.extend(app.possibly_matched_traffic.iter().cloned());
                    combined.unsupported_constructs.extend(app.unsupported_constructs.iter().cloned());
                }
                None => {
                    let reason = format!(
                        "application {name} is not defined in the file and is not a known predefined \
                         Junos application"
                    );
                    combined
                        .unsupported_constructs
                        .push(UnsupportedConstruct::new(tree.line(member), reason));
                    combined.possibly_matched_traffic.insert(TrafficUpperBound::Any);
                }
            }
        }
        let is_known =
            |id: &StatementId| ["application", "application-set", "description"].contains(&tree.word(*id));
        if let Some(other) = tree.statements_at(set, &[]).find(|id| !is_known(id)) {
            let reason = format!(
                "application set {} contains the unknown statement `{}`",
                tree.word(set),
                tree.word(other)
            );
            combined.unsupported_constructs.push(UnsupportedConstruct::new(tree.line(other), reason));
            combined.possibly_matched_traffic.insert(TrafficUpperBound::Any);
        }
        combined.definitely_matched_application_names.sort_unstable();
        combined.definitely_matched_application_names.dedup();
        combined
    }

    /// Resolves a predefined Junos application, optionally with a custom timeout. Uses a predefined Tidegate
    /// application if one is equivalent.
    fn resolve_predefined(
        &mut self,
        name: &str,
        timeout: Option<DraftTimeout>,
        draft: &mut DraftPolicy,
    ) -> Option<ResolvedApplication> {
        let (_, term_list) = PREDEFINED_APPLICATIONS.iter().find(|(junos_name, _)| *junos_name == name)?;
        let disables_ftp_alg = self.ftp_alg_disabled && name == "junos-ftp";
        let parse_term = |text: &str| {
            let (protocol, ports) = text.split_once('/').unwrap_or((text, ""));
            let term = DraftTerm { protocol: protocol.parse().unwrap_or(0), ..DraftTerm::default() };
            if terms::is_icmp(term.protocol) {
                return DraftTerm { icmp_type: ports.parse().ok(), ..term };
            }
            DraftTerm { destination_port: (!ports.is_empty()).then(|| ports.to_owned()), ..term }
        };
        let (uncertain, certain): (Vec<_>, Vec<_>) =
            term_list.split_whitespace().partition(|text| text.starts_with('?'));
        let certain = certain.into_iter().map(parse_term).collect::<Vec<_>>();
        let mut app = ResolvedApplication {
            terms: certain.iter().cloned().collect(),
            ..ResolvedApplication::default()
        };
        if let Some(builtin_name) = predefined::from_junos_name(name)
            && timeout.is_none()
            && !disables_ftp_alg
        {
            return Some(ResolvedApplication {
                definitely_matched_application_names: vec![builtin_name.to_owned()],
                ..app
            });
        }
        let (icmp, uncertain): (Vec<_>, Vec<_>) = uncertain
            .into_iter()
            .map(|text| parse_term(&text[1..]))
            .partition(|term| terms::is_icmp(term.protocol));
        let (release_dependent, rpc): (Vec<_>, Vec<_>) =
            uncertain.into_iter().partition(|term| term.destination_port.is_some());
        if !icmp.is_empty() {
            let reason = format!(
                "the import cannot tell whether Junos application {name} matches all ICMP types or only echo \
                 requests. To be safe, imported deny rules match all types, and imported permit rules match \
                 only echo requests"
            );
            app.unsupported_constructs
                .push(UnsupportedConstruct { is_note_only: true, ..UnsupportedConstruct::new(0, reason) });
            app.possibly_matched_traffic.insert(TrafficUpperBound::Terms(format!("{name}-all"), icmp));
        }
        if !certain.is_empty() {
            let alg = disables_ftp_alg.then_some("ignore");
            let application = DraftApplication {
                inactivity_timeout: timeout,
                alg,
                term: certain,
                ..DraftApplication::default()
            };
            app.definitely_matched_application_names.push(self.write_application(name, application, draft));
        }
        if !release_dependent.is_empty() {
            let reason = format!(
                "the ports of application {name} vary between Junos releases. To be safe, permit rules \
                 allow only the ports common to all releases, and deny rules block the ports of every release"
            );
            app.unsupported_constructs
                .push(UnsupportedConstruct { is_note_only: true, ..UnsupportedConstruct::new(0, reason) });
            app.possibly_matched_traffic
                .insert(TrafficUpperBound::Terms(format!("{name}-other-releases"), release_dependent));
        }
        if !rpc.is_empty() {
            let reason = format!(
                "application {name} uses dynamic RPC ports, which Tidegate cannot track. Replace it with \
                 fixed ports in Junos, and import again. Until then, permit rules do not allow these ports, \
                 and deny rules block all TCP or UDP ports"
            );
            app.unsupported_constructs.push(UnsupportedConstruct::new(0, reason));
            app.possibly_matched_traffic
                .extend(rpc.into_iter().map(|term| TrafficUpperBound::Protocol(term.protocol)));
        }
        Some(app)
    }

    /// Converts and writes an application that the configuration defines.
    fn resolve_custom(&mut self, id: StatementId, draft: &mut DraftPolicy) -> ResolvedApplication {
        let tree = self.tree;
        let name = tree.word(id);
        let top_level = terms::parse_term(tree, id);
        let has_match = |id: StatementId| {
            tree.active_children(id)
                .any(|field| !["inactivity-timeout", "description", "term"].contains(&tree.word(field)))
        };
        let mut terms = tree
            .active_children_at(id, &["term"])
            .map(|term| terms::parse_term(tree, term))
            .collect::<Vec<_>>();
        if terms.is_empty() && !has_match(id) {
            // This may be a predefined application with only its timeout overridden.
            if let Some(app) = self.resolve_predefined(name, top_level.timeout, draft) {
                return app;
            }
        }
        for term in &mut terms {
            (term.timeout, term.alg) = (term.timeout.or(top_level.timeout), term.alg.or(top_level.alg));
        }
        if terms.is_empty() || has_match(id) {
            terms.push(top_level);
        }
        let mut app = ResolvedApplication::default();
        let mut parts: Vec<DraftApplication> = Vec::new();
        for ParsedTerm { exact_term, traffic_upper_bound, timeout, alg, unsupported_reason } in terms {
            app.possibly_matched_traffic.extend(traffic_upper_bound);
            app.unsupported_constructs.extend(unsupported_reason.map(|reason| {
                UnsupportedConstruct::new(tree.line(id), format!("application {name}: {reason}"))
            }));
            let Some(term) = exact_term else { continue };
            app.terms.insert(term.clone());
            // In Junos, a custom application uses the FTP ALG only if it requests the ALG explicitly.
            let alg = match alg {
                None if includes_ftp_port(&term) => Some("ignore"),
                Some("ftp") if self.ftp_alg_disabled => Some("ignore"),
                alg => alg,
            };
            let alg = alg.filter(|alg| *alg != "ftp" || term.protocol == TCP);
            // A Tidegate application has one timeout and one ALG, so group the terms by these.
            match parts.iter_mut().find(|part| {
                part.inactivity_timeout == timeout
                    && part.alg == alg
                    && part.term.len() < MAX_TERMS_PER_APPLICATION
            }) {
                Some(part) => part.term.push(term),
                None => parts.push(DraftApplication {
                    inactivity_timeout: timeout,
                    alg,
                    term: vec![term],
                    ..DraftApplication::default()
                }),
            }
        }
        if PREDEFINED_APPLICATIONS.iter().any(|(junos_name, _)| *junos_name == name) {
            // Junos merges these terms with those of the predefined application of the same name, so the
            // result is unknown.
            let reason = format!(
                "application {name} redefines a predefined Junos application. Junos combines the two \
                 definitions, so the import cannot tell what the application matches"
            );
            let unsupported_constructs = vec![UnsupportedConstruct::new(tree.line(id), reason)];
            return ResolvedApplication {
                possibly_matched_traffic: [TrafficUpperBound::Any].into(),
                unsupported_constructs,
                ..ResolvedApplication::default()
            };
        }
        let description = tree.value_at(id, &["description"]).map(|text| tree.word(text).to_owned());
        for part in parts {
            let part = DraftApplication { description: description.clone(), ..part };
            app.definitely_matched_application_names.push(self.write_application(name, part, draft));
        }
        app
    }
}

/// Returns true if the term includes the FTP control port, on which the FTP ALG is enabled by default.
fn includes_ftp_port(term: &DraftTerm) -> bool {
    let contains_ftp_port = |ports: &str| {
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        first.parse().is_ok_and(|first: u16| first <= FTP_CONTROL_PORT)
            && last.parse().is_ok_and(|last: u16| FTP_CONTROL_PORT <= last)
    };
    term.protocol == TCP && term.destination_port.as_deref().is_none_or(contains_ftp_port)
}
