//! Resolves the source and destination of a policy to prefixes, address lists and VIPs.

use super::super::ImportError;
use super::super::draft::ListContents;
use super::addresses::{AddressFamily, AddressResolver, PrefixSet, ResolvedAddress};
use super::host_lists::{HostList, HostListMatch, HostListTable};
use super::policy_problems::PolicyImportProblems;
use super::tables::{ConfigEntry, Vdom};
use super::vips::VipTable;
use super::{MatchBound, UnsupportedConstruct};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The policy settings that enable Internet services as a destination or source.
const INTERNET_SERVICE_KEYS: [&str; 4] =
    ["internet-service", "internet-service-src", "internet-service6", "internet-service6-src"];
/// The suffixes of the settings that select the services.
const INTERNET_SERVICE_SELECTORS: [&str; 5] = ["-name", "-id", "-group", "-custom", "-custom-group"];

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
    use_address_lists: bool,
}

impl<'t, 'o> PolicyAddressResolver<'t, 'o> {
    pub(super) fn new(vdom: Vdom<'t>, vips: &'o VipTable<'t>, use_address_lists: bool) -> Self {
        PolicyAddressResolver {
            vips,
            address_resolver: AddressResolver::new(vdom, use_address_lists),
            host_list_table: HostListTable::default(),
            use_address_lists,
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
            let service_key = format!("internet-service{v6_suffix}{suffix}");
            if entry.is_enabled(&service_key) {
                is_configured = true;
                if names.is_empty()
                    && !entry.is_enabled(&negate_key)
                    && let Some(list) = self.convert_internet_services(entry, &service_key, problems)
                {
                    host_lists.push(HostListMatch { family, list });
                } else {
                    resolved.push(unknown(None));
                }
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
                for list in self.host_list_table.get_or_add(&members, line) {
                    match list {
                        Ok(list) => host_lists.push(HostListMatch { family, list }),
                        Err(cause) => resolved.push(unknown(Some(cause))),
                    }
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

    /// Returns a list for the Internet services that `key` enables in a deny policy, and updates `problems`.
    /// Returns `None` if the deny must cover all addresses instead.
    fn convert_internet_services(
        &mut self,
        entry: &ConfigEntry,
        key: &str,
        problems: &mut PolicyImportProblems,
    ) -> Option<Rc<HostList>> {
        let selectors = |key: &str| INTERNET_SERVICE_SELECTORS.map(|suffix| format!("{key}{suffix}"));
        let belongs_to = |key: &str, line| {
            entry.line_of(key) == line || selectors(key).iter().any(|it| entry.line_of(it) == line)
        };
        // An unknown setting may select further addresses, which the list would lack.
        let has_unknown_setting = problems
            .unsupported_conditions
            .iter()
            .any(|cause| !INTERNET_SERVICE_KEYS.iter().any(|key| belongs_to(key, cause.line)));
        let is_negated = INTERNET_SERVICE_KEYS.iter().any(|key| entry.is_enabled(&format!("{key}-negate")));
        let is_deny = entry.value("action").is_none_or(|action| action == "deny");
        if !self.use_address_lists || !is_deny || is_negated || has_unknown_setting {
            return None;
        }
        let used = Vec::from_iter(selectors(key).into_iter().filter(|it| entry.value(it).is_some()));
        let settings = used.iter().map(|it| format!("{it} {}", entry.values(it).join(", "))).collect();
        let list = self
            .host_list_table
            .get_or_add_contents(entry.value(used.first()?)?, ListContents::InternetServices(settings))?;
        problems
            .unsupported_conditions
            .retain(|cause| cause.line == entry.line || !belongs_to(key, cause.line));
        problems.unsupported_list_members.push(UnsupportedConstruct::new(
            entry.line_of(key),
            "Internet services became an address list that you must fill, and that ignores their ports",
        ));
        Some(list)
    }
}
