//! Resolves Junos applications and application sets, and writes the equivalent Tidegate applications.

use super::super::draft::{Draft, DraftApplication, DraftSeconds, DraftTerm, NameBook};
use super::predefined::PREDEFINED;
use super::terms::{self, ReadTerm, Wider};
use super::tree::{Id, WordTree};
use super::{Reading, RuleSide, UnknownPart};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::addr::proto;
use tidegate_rules::predefined;
use tidegate_rules::predefined::FTP_CONTROL_PORT;

/// Maximum nesting depth of application sets.
const DEPTH_MAX: u32 = 32;
/// Maximum number of terms in a Tidegate application.
const TERMS_MAX: usize = 1024;
const TCP: u32 = proto::TCP as u32;
/// Protocols for which a predefined Tidegate application matches all traffic.
const WHOLE: [(u32, &str); 5] =
    [(TCP, "tcp-any"), (17, "udp-any"), (132, "sctp-any"), (47, "gre"), (50, "esp")];

/// A resolved application or application set.
#[derive(Clone, Debug, Default)]
struct App {
    /// Names of the Tidegate applications for the traffic that this application certainly matches.
    surely: Vec<String>,
    /// The terms of the applications in `surely`.
    terms: BTreeSet<DraftTerm>,
    /// Additional traffic that the application may match.
    possibly: BTreeSet<Wider>,
    doubts: Vec<UnknownPart>,
}

/// All applications of a configuration.
pub(super) struct JunosApplications<'a, 't> {
    tree: &'a WordTree<'t>,
    top: Id,
    apps: BTreeMap<String, Rc<App>>,
    /// Names of the applications that were generated for deny rules, to cover uncertain matches or the flows
    /// of skipped NAT rules. Keyed by the traffic that they match.
    written: BTreeMap<Wider, String>,
    names: NameBook,
    ftp_off: bool,
}

impl<'a, 't> JunosApplications<'a, 't> {
    /// Creates the resolver, and writes all applications that the configuration defines to `draft`.
    pub(super) fn new(tree: &'a WordTree<'t>, top: Id, ftp_off: bool, draft: &mut Draft) -> Self {
        let mut applications = JunosApplications {
            tree,
            top,
            apps: BTreeMap::new(),
            written: BTreeMap::new(),
            names: NameBook::default(),
            ftp_off,
        };
        for own in tree.below(top, &["applications", "application"]) {
            applications.find(tree.word(own), DEPTH_MAX, draft);
        }
        applications
    }

    /// Returns a rule's application list for the names under `list`, and writes applications as needed.
    pub(super) fn side(
        &mut self,
        list: Option<Id>,
        bound: Reading,
        draft: &mut Draft,
        doubts: &mut Vec<UnknownPart>,
    ) -> RuleSide {
        let tree = self.tree;
        let Some(list) = list else { return RuleSide::Any };
        let mut names = Vec::new();
        let mut wider = BTreeSet::new();
        for value in tree.children(list) {
            let name = tree.word(value);
            if name == "any" {
                return RuleSide::Any;
            }
            let Some(app) = self.find(name, DEPTH_MAX, draft) else {
                let why = format!(
                    "application {name} is not defined in the file and is not a known predefined Junos \
                     application"
                );
                doubts.push(UnknownPart::new(tree.line(value), why));
                wider.insert(Wider::Any);
                continue;
            };
            // Predefined applications have no source line, so report the line that refers to them.
            let here = |doubt: &UnknownPart| UnknownPart {
                line: if doubt.line == 0 { tree.line(value) } else { doubt.line },
                ..doubt.clone()
            };
            doubts.extend(app.doubts.iter().map(here));
            names.extend(app.surely.iter().cloned());
            wider.extend(app.possibly.iter().cloned());
        }
        if bound == Reading::Possibly {
            if wider.contains(&Wider::Any) {
                return RuleSide::Any;
            }
            names.extend(wider.into_iter().map(|more| self.write(more, draft)));
        }
        RuleSide::of(names)
    }

    /// Returns the exact terms of the named applications, or the reason why they cannot be determined.
    pub(super) fn terms(&mut self, names: &[&str]) -> Result<Vec<DraftTerm>, String> {
        let mut terms = Vec::new();
        for name in names {
            let app = self.find(name, DEPTH_MAX, &mut Draft::default());
            let app = app.filter(|app| app.doubts.is_empty() && !app.terms.is_empty());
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
    /// if `terms` is empty or has more than `TERMS_MAX` elements.
    pub(super) fn matching(&mut self, name: &str, terms: Vec<DraftTerm>, draft: &mut Draft) -> String {
        let fits = (1..=TERMS_MAX).contains(&terms.len());
        self.write(if fits { Wider::Terms(name.to_owned(), terms) } else { Wider::Any }, draft)
    }

    fn write(&mut self, wider: Wider, draft: &mut Draft) -> String {
        if let Some(written) = self.written.get(&wider) {
            return written.clone();
        }
        let (wanted, terms) = match &wider {
            Wider::Protocol(protocol) => match WHOLE.iter().find(|(whole, _)| whole == protocol) {
                Some((_, ours)) => return (*ours).to_owned(),
                None => (
                    format!("protocol-{protocol}"),
                    vec![DraftTerm { protocol: *protocol, ..DraftTerm::default() }],
                ),
            },
            Wider::Terms(name, terms) => (name.clone(), terms.clone()),
            Wider::Any => return "any".to_owned(),
        };
        let name = self.add(&wanted, DraftApplication { term: terms, ..DraftApplication::default() }, draft);
        self.written.insert(wider, name.clone());
        name
    }

    fn add(&mut self, wanted: &str, application: DraftApplication, draft: &mut Draft) -> String {
        let name = self.names.name(wanted, |n| predefined::find(n).is_none());
        draft.application.push(DraftApplication { name: name.clone(), ..application });
        name
    }

    /// Resolves an application or application set by name. Returns `None` if it is neither defined nor
    /// predefined.
    fn find(&mut self, name: &str, depth: u32, draft: &mut Draft) -> Option<Rc<App>> {
        if let Some(known) = self.apps.get(name) {
            return Some(known.clone());
        }
        let tree = self.tree;
        let app = if let Some(own) = tree.at(self.top, &["applications", "application", name]) {
            self.own(own, draft)
        } else if let Some(set) = tree.at(self.top, &["applications", "application-set", name]) {
            let unknown = |why: &str| App {
                possibly: [Wider::Any].into(),
                doubts: vec![UnknownPart::new(tree.line(set), format!("application set {name} {why}"))],
                ..App::default()
            };
            if depth == 0 {
                unknown("is nested too deeply")
            } else {
                // Cache a placeholder first, so that a set that contains itself resolves to this error.
                self.apps.insert(name.to_owned(), Rc::new(unknown("contains itself")));
                self.members(set, depth - 1, draft)
            }
        } else {
            self.vendors(name, None, draft)?
        };
        let app = Rc::new(app);
        self.apps.insert(name.to_owned(), app.clone());
        Some(app)
    }

    fn members(&mut self, set: Id, depth: u32, draft: &mut Draft) -> App {
        let tree = self.tree;
        let mut all = App::default();
        let members =
            ["application", "application-set"].map(|kind| tree.below(set, &[kind]).collect::<Vec<_>>());
        for member in members.into_iter().flatten() {
            let name = tree.word(member);
            match self.find(name, depth, draft) {
                Some(app) => {
                    all.surely.extend(app.surely.iter().cloned());
                    all.terms.extend(app.terms.iter().cloned());
                    all.possibly.extend(app.possibly.iter().cloned());
                    all.doubts.extend(app.doubts.iter().cloned());
                }
                None => {
                    let why = format!(
                        "application {name} is not defined in the file and is not a known predefined \
                         Junos application"
                    );
                    all.doubts.push(UnknownPart::new(tree.line(member), why));
                    all.possibly.insert(Wider::Any);
                }
            }
        }
        let is_known = |id: &Id| ["application", "application-set", "description"].contains(&tree.word(*id));
        if let Some(other) = tree.said(set, &[]).find(|id| !is_known(id)) {
            let why = format!(
                "application set {} contains the unknown statement `{}`",
                tree.word(set),
                tree.word(other)
            );
            all.doubts.push(UnknownPart::new(tree.line(other), why));
            all.possibly.insert(Wider::Any);
        }
        all.surely.sort_unstable();
        all.surely.dedup();
        all
    }

    /// Resolves a predefined Junos application, optionally with a custom timeout. Uses a predefined Tidegate
    /// application if one is equivalent.
    fn vendors(&mut self, name: &str, timeout: Option<DraftSeconds>, draft: &mut Draft) -> Option<App> {
        let (_, said) = PREDEFINED.iter().find(|(theirs, _)| *theirs == name)?;
        let is_ftp = self.ftp_off && name == "junos-ftp";
        let term = |text: &str| {
            let (protocol, ports) = text.split_once('/').unwrap_or((text, ""));
            let term = DraftTerm { protocol: protocol.parse().unwrap_or(0), ..DraftTerm::default() };
            if terms::is_icmp(term.protocol) {
                return DraftTerm { icmp_type: ports.parse().ok(), ..term };
            }
            DraftTerm { destination_port: (!ports.is_empty()).then(|| ports.to_owned()), ..term }
        };
        let (maybe, sure): (Vec<_>, Vec<_>) = said.split_whitespace().partition(|text| text.starts_with('?'));
        let sure = sure.into_iter().map(term).collect::<Vec<_>>();
        let mut app = App { terms: sure.iter().cloned().collect(), ..App::default() };
        if let Some(ours) = predefined::of_junos(name)
            && timeout.is_none()
            && !is_ftp
        {
            return Some(App { surely: vec![ours.to_owned()], ..app });
        }
        let (icmp, maybe): (Vec<_>, Vec<_>) =
            maybe.into_iter().map(|text| term(&text[1..])).partition(|term| terms::is_icmp(term.protocol));
        let (releases, rpc): (Vec<_>, Vec<_>) =
            maybe.into_iter().partition(|term| term.destination_port.is_some());
        if !icmp.is_empty() {
            let why = format!(
                "the import cannot tell whether Junos application {name} matches all ICMP types or only echo \
                 requests. To be safe, imported deny rules match all types, and imported permit rules match \
                 only echo requests"
            );
            app.doubts.push(UnknownPart { is_minor: true, ..UnknownPart::new(0, why) });
            app.possibly.insert(Wider::Terms(format!("{name}-all"), icmp));
        }
        if !sure.is_empty() {
            let alg = is_ftp.then_some("ignore");
            let application = DraftApplication {
                inactivity_timeout: timeout,
                alg,
                term: sure,
                ..DraftApplication::default()
            };
            app.surely.push(self.add(name, application, draft));
        }
        if !releases.is_empty() {
            let why = format!(
                "the ports of application {name} vary between Junos releases. To be safe, permit rules \
                 allow only the ports common to all releases, and deny rules block the ports of every release"
            );
            app.doubts.push(UnknownPart { is_minor: true, ..UnknownPart::new(0, why) });
            app.possibly.insert(Wider::Terms(format!("{name}-other-releases"), releases));
        }
        if !rpc.is_empty() {
            let why = format!(
                "application {name} uses dynamic RPC ports, which Tidegate cannot track. Replace it with \
                 fixed ports in Junos, and import again. Until then, permit rules do not allow these ports, \
                 and deny rules block all TCP or UDP ports"
            );
            app.doubts.push(UnknownPart::new(0, why));
            app.possibly.extend(rpc.into_iter().map(|term| Wider::Protocol(term.protocol)));
        }
        Some(app)
    }

    /// Converts and writes an application that the configuration defines.
    fn own(&mut self, id: Id, draft: &mut Draft) -> App {
        let tree = self.tree;
        let name = tree.word(id);
        let whole = terms::read(tree, id);
        let has_match = |id: Id| {
            tree.children(id)
                .any(|field| !["inactivity-timeout", "description", "term"].contains(&tree.word(field)))
        };
        let mut terms = tree.below(id, &["term"]).map(|term| terms::read(tree, term)).collect::<Vec<_>>();
        if terms.is_empty() && !has_match(id) {
            // This may be a predefined application with only its timeout overridden.
            if let Some(app) = self.vendors(name, whole.timeout, draft) {
                return app;
            }
        }
        for term in &mut terms {
            (term.timeout, term.alg) = (term.timeout.or(whole.timeout), term.alg.or(whole.alg));
        }
        if terms.is_empty() || has_match(id) {
            terms.push(whole);
        }
        let mut app = App::default();
        let mut parts: Vec<DraftApplication> = Vec::new();
        for ReadTerm { exact, wider, timeout, alg, doubt } in terms {
            app.possibly.extend(wider);
            app.doubts.extend(
                doubt.map(|why| UnknownPart::new(tree.line(id), format!("application {name}: {why}"))),
            );
            let Some(term) = exact else { continue };
            app.terms.insert(term.clone());
            // In Junos, a custom application uses the FTP ALG only if it requests the ALG explicitly.
            let alg = match alg {
                None if is_ftp(&term) => Some("ignore"),
                Some("ftp") if self.ftp_off => Some("ignore"),
                alg => alg,
            };
            let alg = alg.filter(|alg| *alg != "ftp" || term.protocol == TCP);
            // A Tidegate application has one timeout and one ALG, so group the terms by these.
            match parts.iter_mut().find(|part| part.inactivity_timeout == timeout && part.alg == alg) {
                Some(part) => part.term.push(term),
                None => parts.push(DraftApplication {
                    inactivity_timeout: timeout,
                    alg,
                    term: vec![term],
                    ..DraftApplication::default()
                }),
            }
        }
        if PREDEFINED.iter().any(|(theirs, _)| *theirs == name) {
            // Junos merges these terms with those of the predefined application of the same name, so the
            // result is unknown.
            let why = format!(
                "application {name} redefines a predefined Junos application. Junos combines the two \
                 definitions, so the import cannot tell what the application matches"
            );
            let doubts = vec![UnknownPart::new(tree.line(id), why)];
            return App { possibly: [Wider::Any].into(), doubts, ..App::default() };
        }
        let description = tree.value(id, &["description"]).map(|text| tree.word(text).to_owned());
        for part in parts {
            let part = DraftApplication { description: description.clone(), ..part };
            app.surely.push(self.add(name, part, draft));
        }
        app
    }
}

/// Returns true if the term includes the FTP control port, on which the FTP ALG is enabled by default.
fn is_ftp(term: &DraftTerm) -> bool {
    let holds = |ports: &str| {
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        first.parse().is_ok_and(|first: u16| first <= FTP_CONTROL_PORT)
            && last.parse().is_ok_and(|last: u16| FTP_CONTROL_PORT <= last)
    };
    term.protocol == TCP && term.destination_port.as_deref().is_none_or(holds)
}
