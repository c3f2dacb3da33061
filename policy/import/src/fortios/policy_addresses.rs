//! Resolves the source and destination of a policy to prefixes, address lists and VIPs.

use super::super::ImportError;
use super::addresses::{AddressFamily, AddressResolver, PrefixSet, ResolvedAddress};
use super::host_lists::{HostListMatch, HostListTable};
use super::policy_problems::PolicyImportProblems;
use super::tables::{ConfigEntry, Vdom};
use super::vips::VipTable;
use super::{MatchBound, UnsupportedConstruct};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The source or the destination of a policy, apart from VIPs.
#[derive(Debug)]
pub(super) struct PolicyAddresses {
    /// Each set is non-empty, and belongs to one address family.
    pub(super) prefix_sets: Vec<Rc<PrefixSet>>,
    pub(super) host_lists: Vec<HostListMatch>,
}

#[derive(Debug)]
pub(super) struct PolicyAddressResolver<'t, 'o> {
    vips: &'o VipTable<'t>,
    address_resolver: AddressResolver<'t>,
    host_list_table: HostListTable,
}

impl<'t, 'o> PolicyAddressResolver<'t, 'o> {
    pub(super) fn new(vdom: Vdom<'t>, vips: &'o VipTable<'t>, use_address_lists: bool) -> Self {
        PolicyAddressResolver {
            vips,
            address_resolver: AddressResolver::new(vdom, use_address_lists),
            host_list_table: HostListTable::default(),
        }
    }

    /// Resolves the source or destination addresses of a policy, for both address families. For the
    /// destination, `vips` is `Some` and receives the indices of the VIPs in the list.
    pub(super) fn resolve(
        &mut self,
        entry: &'t ConfigEntry,
        key: &str,
        family: AddressFamily,
        bound: MatchBound,
        mut vips: Option<&mut BTreeSet<usize>>,
        problems: &mut PolicyImportProblems,
    ) -> Result<PolicyAddresses, ImportError> {
        let suffix = if vips.is_some() { "" } else { "-src" };
        let mut resolved: Vec<Rc<ResolvedAddress>> = Vec::new();
        let mut host_lists: Vec<HostListMatch> = Vec::new();
        let mut is_configured = false;
        for (v6_suffix, family) in [("", family), ("6", AddressFamily::V6)] {
            let (list_key, negate_key) = (format!("{key}{v6_suffix}"), format!("{key}{v6_suffix}-negate"));
            let (names, line) = (entry.values(&list_key), entry.line_of(&list_key));
            let unknown = |cause: Option<UnsupportedConstruct>| {
                Rc::new(ResolvedAddress::from_possible_matches(vec![family.any_prefix()], cause))
            };
            // A FortiOS Internet Service (`set internet-service`) replaces the address list, and has already
            // been recorded as an unsupported condition.
            if entry.is_enabled(&format!("internet-service{v6_suffix}{suffix}")) {
                is_configured = true;
                resolved.push(unknown(None));
                continue;
            }
            is_configured |= !names.is_empty();
            let mut members = Vec::new();
            for name in names {
                match (
                    vips.as_mut().filter(|_| family == AddressFamily::V4),
                    self.vips.resolve_vip_or_group(name),
                ) {
                    (Some(vips), Some((vip_indices, undefined_members))) => {
                        vips.extend(vip_indices);
                        problems.unsupported_list_members.extend(undefined_members);
                        problems
                            .unsupported_conditions
                            .extend(self.vips.unsupported_vip_group_settings(name));
                    }
                    _ => members.push(self.address_resolver.resolve(family, name, line)?),
                }
            }
            // In some releases, one `-negate` setting applies to both address families.
            let is_negation_ambiguous = !v6_suffix.is_empty()
                && entry.value(&negate_key).is_none()
                && entry.is_enabled(&format!("{key}-negate"));
            if names.is_empty() || !entry.is_enabled(&negate_key) && !is_negation_ambiguous {
                match self.host_list_table.get_or_add(&members, line) {
                    Ok(list) => host_lists.extend(list.map(|list| HostListMatch { family, list })),
                    Err(cause) => resolved.push(unknown(Some(cause))),
                }
                resolved.append(&mut members);
            } else if is_negation_ambiguous {
                let reason = format!(
                    "the import cannot tell whether `set {key}-negate` also negates this policy's IPv6 \
                     addresses, because FortiOS releases differ on this"
                );
                resolved.push(unknown(Some(UnsupportedConstruct::new(line, reason))));
            } else if members.len() < names.len() {
                problems
                    .unsupported_conditions
                    .push(UnsupportedConstruct::new(line, "negated VIPs are not supported"));
                resolved.push(unknown(None));
            } else {
                resolved.push(self.address_resolver.resolve_negated(family, names, &members, line)?);
            }
        }
        if !is_configured {
            problems
                .unsupported_conditions
                .push(UnsupportedConstruct::new(entry.line, format!("the policy has no `set {key}`")));
            resolved.extend([family, AddressFamily::V6].map(|family| {
                Rc::new(ResolvedAddress::from_possible_matches(vec![family.any_prefix()], None))
            }));
        }
        problems
            .unsupported_list_members
            .extend(resolved.iter().flat_map(|address| address.unsupported_constructs.iter().cloned()));
        let prefix_sets: Vec<Rc<PrefixSet>> = resolved
            .iter()
            .map(|address| address.prefixes(bound).clone())
            .filter(|set| !set.nets.is_empty())
            .collect();
        Ok(PolicyAddresses { prefix_sets, host_lists })
    }
}
