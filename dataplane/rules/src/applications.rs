//! Compiled applications: finds which of a rule's applications matches a flow, and that application's label
//! and timeout.

use crate::Ttl;
use crate::addr::{Tuple, proto};
use crate::idle_timeout::class;
use crate::model::PolicyFile;
use crate::names::{AppId, ClassId, Names, NamesFull};
use crate::objects::{Alg, ApplicationRef, PortRange, Term};
use crate::predefined::FTP_CONTROL_PORT;
use crate::predefined::PREDEFINED;
use crate::timeouts::TimeoutSource;

/// The properties that a flow gets from the application that it matches.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Label {
    pub(crate) id: AppId,
    /// The `inactivity_timeout` of an application defined in the policy.
    pub(crate) own: Option<ClassId>,
    /// The timeout of a predefined application.
    pub(crate) predefined: Option<ClassId>,
    /// The ALG that inspects the flow.
    pub(crate) alg: Alg,
}

impl Label {
    /// Returns true if the flow is an FTP control connection that the ALG must inspect (J12).
    #[inline]
    pub(crate) fn is_ftp(&self, tuple: &Tuple) -> bool {
        tuple.protocol == proto::TCP
            && match self.alg {
                Alg::ByPort => tuple.dst_port == FTP_CONTROL_PORT,
                Alg::Ignore => false,
                Alg::Ftp => true,
            }
    }
}

#[derive(Debug)]
struct Compiled {
    label: Label,
    terms: Box<[Term]>,
}

/// All applications that a policy can match.
#[derive(Debug)]
pub(crate) struct Applications {
    predefined: Box<[Compiled]>,
    own: Box<[Compiled]>,
    labels: Box<[(Service, Label)]>,
}

/// A protocol and destination port range of a predefined application that labels flows matching application
/// `any`. These ranges never overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Service {
    protocol: u8,
    first: u16,
    last: u16,
}

impl Applications {
    pub(crate) fn new(file: &PolicyFile, names: &mut Names) -> Result<Self, NamesFull> {
        let mut predefined = Vec::with_capacity(PREDEFINED.len());
        for p in PREDEFINED {
            let id = names.application(p.name)?;
            let timeout = p.timeout_s.map(|s| class(Ttl::Seconds(s), TimeoutSource::PredefinedApplication));
            let predefined_class = timeout.map(|t| names.class(t)).transpose()?;
            let label = Label { id, predefined: predefined_class, ..Label::default() };
            predefined.push(Compiled { label, terms: p.terms.into() });
        }
        let mut own = Vec::with_capacity(file.applications.len());
        for a in &file.applications {
            let id = names.application(&a.name)?;
            let timeout = a.inactivity_timeout.map(|t| class(t, TimeoutSource::Application));
            let own_class = timeout.map(|t| names.class(t)).transpose()?;
            let label = Label { id, own: own_class, predefined: None, alg: a.alg };
            own.push(Compiled { label, terms: a.terms.as_slice().into() });
        }
        let labels = labels(&predefined);
        Ok(Applications { predefined: predefined.into(), own: own.into(), labels })
    }

    /// Returns the timeout classes of all applications.
    pub(crate) fn classes(&self) -> impl Iterator<Item = ClassId> {
        let all = self.predefined.iter().chain(&self.own);
        all.flat_map(|compiled| compiled.label.own.into_iter().chain(compiled.label.predefined))
    }

    /// Returns the label of the first application in `wanted` that matches the flow.
    #[inline]
    pub(crate) fn first(&self, wanted: &[ApplicationRef], tuple: &Tuple) -> Option<Label> {
        wanted.iter().find_map(|application| {
            let Some(compiled) = self.compiled(*application) else { return Some(self.resolve(tuple)) };
            compiled.matches(tuple).then_some(compiled.label)
        })
    }

    /// Returns the label if `wanted` is a single application that does not restrict the source port. Every
    /// flow that matches the rule by protocol and destination port then has this label, without a further
    /// check.
    pub(crate) fn only(&self, wanted: &[ApplicationRef]) -> Option<Label> {
        let [application] = wanted else { return None };
        let compiled = self.compiled(*application)?;
        compiled.terms.iter().all(|term| term.source == PortRange::ALL).then_some(compiled.label)
    }

    fn compiled(&self, application: ApplicationRef) -> Option<&Compiled> {
        match application {
            ApplicationRef::Any => None,
            ApplicationRef::Predefined(i) => Some(&self.predefined[usize::from(i)]),
            ApplicationRef::Own(i) => Some(&self.own[usize::from(i)]),
        }
    }

    /// Returns the label of a flow that matched `any`: the predefined application for its destination port,
    /// or the empty label.
    fn resolve(&self, tuple: &Tuple) -> Label {
        let wanted = (tuple.protocol, tuple.dst_port);
        let after = self.labels.partition_point(|(service, _)| (service.protocol, service.first) <= wanted);
        match after.checked_sub(1).map(|i| self.labels[i]) {
            Some((Service { protocol, last, .. }, label)) if protocol == wanted.0 && wanted.1 <= last => {
                label
            }
            _ => Label::default(),
        }
    }
}

/// Builds the sorted table that labels flows matching `any`. None of its terms restricts the source port.
fn labels(predefined: &[Compiled]) -> Box<[(Service, Label)]> {
    let labelling = PREDEFINED.iter().zip(predefined).filter(|(p, _)| p.labels_any);
    let mut labels: Vec<_> = labelling
        .flat_map(|(p, compiled)| p.terms.iter().map(|term| (term, compiled.label)))
        .map(|(Term { protocol, destination, .. }, label)| {
            (Service { protocol: *protocol, first: destination.first, last: destination.last }, label)
        })
        .collect();
    labels.sort_unstable_by_key(|(service, _)| *service);
    labels.into()
}

impl Compiled {
    #[inline]
    fn matches(&self, tuple: &Tuple) -> bool {
        self.terms.iter().any(|t| t.matches(tuple.protocol, tuple.src_port, tuple.dst_port))
    }
}
