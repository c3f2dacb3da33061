//! Compiles the aggressive-ageing cutoffs of `aging.early` (J22) into timeout classes.

use crate::aging::EarlyScope;
use crate::model::PolicyFile;
use crate::names::{AppId, ClassId, Names, NamesFull};
use crate::timeouts::{TimeoutClass, TimeoutSource};
use std::collections::BTreeSet;

/// An `EarlyScope` with its application resolved to a process-wide ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CutoffScope {
    Application(AppId),
    Protocol(u8),
    Defaults,
}

/// Maps a timeout class to its variant that has the same timeout and the aggressive-ageing cutoff for a flow.
#[derive(Debug, Default)]
pub(crate) struct EarlyClasses {
    scopes: Box<[CutoffScope]>,
    /// Variants indexed by class, then by scope. A class that the policy does not use maps to itself.
    variants: Box<[ClassId]>,
    /// For each class, one plus the index of the scope for which it is a variant, or 0 if it is not a
    /// variant.
    scope_of: Box<[u8]>,
}

impl EarlyClasses {
    /// Creates a variant of each timeout class in `used` for each entry of `aging.early`, except for classes
    /// with timeout `never`.
    pub(crate) fn new(
        file: &PolicyFile,
        used: &BTreeSet<ClassId>,
        names: &mut Names,
    ) -> Result<Self, NamesFull> {
        let early = &file.aging.early;
        if early.is_empty() {
            return Ok(EarlyClasses::default());
        }
        let scopes = early
            .iter()
            .map(|entry| match entry.scope {
                EarlyScope::Application(a) => {
                    names.application(file.application_name(a)).map(CutoffScope::Application)
                }
                EarlyScope::Protocol(protocol) => Ok(CutoffScope::Protocol(protocol)),
                EarlyScope::Defaults => Ok(CutoffScope::Defaults),
            })
            .collect::<Result<Box<[_]>, _>>()?;
        let mut made = Vec::new();
        for class in used {
            let known = names.classes()[usize::from(class.0)];
            // Sessions with timeout `never` are exempt from aggressive ageing.
            if known.timeout_ms.is_none() {
                continue;
            }
            for (scope, entry) in early.iter().enumerate() {
                let variant = names.class(TimeoutClass { early: Some(entry.cutoff), ..known })?;
                made.push((*class, scope, variant));
            }
        }
        let classes = names.classes().len();
        let itself = (0..classes).flat_map(|class| std::iter::repeat_n(ClassId(class as u16), scopes.len()));
        let mut variants: Box<[ClassId]> = itself.collect();
        let mut scope_of = vec![0; classes].into_boxed_slice();
        for (class, scope, variant) in made {
            variants[usize::from(class.0) * scopes.len() + scope] = variant;
            scope_of[usize::from(variant.0)] = scope as u8 + 1;
        }
        Ok(EarlyClasses { scopes, variants, scope_of })
    }

    /// Returns the variant of `class` for the most specific scope that matches the flow, or `class` if none
    /// matches.
    #[inline]
    pub(crate) fn of_flow(
        &self,
        class: ClassId,
        application: AppId,
        protocol: u8,
        classes: &[TimeoutClass],
    ) -> ClassId {
        if self.scopes.is_empty() {
            return class;
        }
        let by_protocol =
            || classes.get(usize::from(class.0)).is_some_and(|c| c.source == TimeoutSource::Protocol);
        let find = |wanted: CutoffScope| self.scopes.iter().position(|scope| *scope == wanted);
        let scope = find(CutoffScope::Application(application))
            .or_else(|| find(CutoffScope::Protocol(protocol)))
            .or_else(|| find(CutoffScope::Defaults).filter(|_| by_protocol()));
        scope.map_or(class, |scope| self.variant(class, scope))
    }

    /// Returns the class that has the timeout of `class` and the cutoff of `service`.
    #[inline]
    pub(crate) fn like(&self, class: ClassId, service: ClassId) -> ClassId {
        match self.scope_of.get(usize::from(service.0)) {
            None | Some(0) => class,
            Some(scope) => self.variant(class, usize::from(*scope) - 1),
        }
    }

    fn variant(&self, class: ClassId, scope: usize) -> ClassId {
        self.variants.get(usize::from(class.0) * self.scopes.len() + scope).copied().unwrap_or(class)
    }
}

/// Returns true if the cutoffs in `aging.early` could create more timeout classes than allowed.
pub fn are_too_many(file: &PolicyFile) -> bool {
    let timeouts = file.session_ttl.ports.len() + file.applications.len() + file.rules.len() + 20;
    file.aging.early.len() * timeouts > VARIANTS_MAX
}

/// Maximum number of classes that cutoffs may add, counted as the policy's timeouts times its `aging.early`
/// entries.
const VARIANTS_MAX: usize = 16_300;
