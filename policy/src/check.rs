//! Validates a policy file and reports all of its problems in one pass.

use crate::diagnostic::Diagnostic;
use crate::parse::keys::POLICY_KEYS;
use crate::parse::objects::{IndexByName, PREFIXES_PER_POLICY_MAX};
use crate::parse::rules::PolicyObjects;
use crate::parse::{
    aging, destination_nat, gateway, groups, inline_applications, limits, lists, log, nat, nat64, objects,
    replication, rules, schedules, services, tcp, timeouts, uplinks, virtual_services, wireguard,
};
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use crate::{nat64_rules, origin, port_references, secrets, toml_repair, warnings};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_rules::{
    CLUSTER_POLICY_BYTES_MAX, CompileError, GatewayListenConfig, LimitIndex, Matcher, NamedLimit,
    POLICY_TOO_LONG_HELP, PolicyFile, Zone,
};
use toml::de::DeTable;

/// Maximum size of a policy file, enough for a million IPv6 prefixes.
pub const FILE_BYTES_MAX: usize = 64 << 20;

/// Arrays of tables, which are written `[[name]]`.
const ARRAY_OF_TABLES_KEYS: [&str; 22] = [
    "virtual_service",
    "uplink",
    "session_ttl.port",
    "limit",
    "group",
    "group.monitors",
    "nat_pool",
    "source_nat",
    "nat64",
    "destination_nat",
    "static_nat",
    "auth_group",
    "user",
    "radius",
    "wireguard.peer",
    "zone",
    "address_set",
    "address_list",
    "application",
    "application.term",
    "schedule",
    "rule",
];

/// The result of a check. The file can be compiled if and only if there are no errors.
#[derive(Clone, Debug, Serialize)]
pub struct CheckReport {
    /// Errors, in file order.
    pub errors: Vec<Diagnostic>,
    /// Warnings, in file order.
    pub warnings: Vec<Diagnostic>,
    /// The parsed file, if there are no errors.
    #[serde(skip)]
    pub parsed_policy: Option<PolicyFile>,
}

/// The errors that a check reports only as warnings.
#[derive(Clone, Copy, Default)]
struct Tolerated {
    /// A zone that has no `services`, and a restriction that hosts escape through NAT64.
    unintended_access: bool,
    /// Every other error that an earlier release accepted.
    earlier_errors: bool,
}

/// Checks the text of a policy file. `file_name` is used in diagnostics. Never panics, whatever the input.
pub fn check(text: &str, file_name: &str) -> CheckReport {
    check_text(text, file_name, Tolerated::default(), None)
}

/// Like [`check`], but also warns about certificates, revocation lists and rules that have expired at `now_unix_s`.
pub fn check_at_time(text: &str, file_name: &str, now_unix_s: i64) -> CheckReport {
    check_text(text, file_name, Tolerated::default(), Some(now_unix_s))
}

/// Like [`check_at_time`], for a stored policy that is applied again. A zone without `services` and a
/// restriction that hosts escape through NAT64 are only warnings.
pub fn check_stored_policy(text: &str, file_name: &str, now_unix_s: i64) -> CheckReport {
    check_text(
        text,
        file_name,
        Tolerated { unintended_access: true, earlier_errors: false },
        Some(now_unix_s),
    )
}

/// Like [`check`], for a policy that a cluster has committed, possibly under an earlier release. Anything
/// that an earlier release accepted but [`check`] rejects is only a warning.
pub fn check_committed_policy(text: &str, file_name: &str) -> CheckReport {
    check_text(text, file_name, Tolerated { unintended_access: true, earlier_errors: true }, None)
}

/// Like [`check_committed_policy`], for the first start of a node. A zone without `services` and a restriction
/// that hosts escape through NAT64 are errors.
pub fn check_first_policy(text: &str, file_name: &str) -> CheckReport {
    check_text(text, file_name, Tolerated { unintended_access: false, earlier_errors: true }, None)
}

fn check_text(text: &str, file_name: &str, tolerated: Tolerated, now_unix_s: Option<i64>) -> CheckReport {
    let mut report = collect_diagnostics(text, file_name, tolerated, now_unix_s);
    secrets::redact_diagnostics(&mut report.errors, text);
    report
}

fn collect_diagnostics(
    text: &str,
    file_name: &str,
    tolerated: Tolerated,
    now_unix_s: Option<i64>,
) -> CheckReport {
    if text.len() > FILE_BYTES_MAX {
        let mut r = DiagnosticCollector::new("", file_name);
        let message =
            format!("the file is {} bytes long; at most {FILE_BYTES_MAX} bytes are allowed", text.len());
        r.error(0, message, POLICY_TOO_LONG_HELP.to_string());
        return build_report(r, None);
    }
    match DeTable::parse(text) {
        Ok(document) => {
            let mut r = DiagnosticCollector::new(text, file_name);
            (r.is_policy_committed, r.now_unix_s) = (tolerated.earlier_errors, now_unix_s);
            if origin::without_origin_headers(text).trim().is_empty() {
                let help = "add rules; if you intend to deny all traffic, add a comment line so that the \
                            file is not empty"
                    .to_string();
                r.error_unless_committed(0, "the file is empty: all traffic would be denied", help);
            }
            if text.len() > CLUSTER_POLICY_BYTES_MAX {
                let message = format!(
                    "the file is {} bytes long; a cluster accepts at most {CLUSTER_POLICY_BYTES_MAX} bytes, so \
                     only a standalone node can use this policy",
                    text.len()
                );
                r.warn(0, message, POLICY_TOO_LONG_HELP.to_string());
            }
            let file = parse_document(document.get_ref(), text, tolerated, &mut r);
            build_report(r, Some(file))
        }
        Err(_) => {
            if let Some((message, help)) = detect_non_toml_format(text) {
                let mut r = DiagnosticCollector::new(text, file_name);
                r.error(0, message, help.to_string());
                return build_report(r, None);
            }
            let repaired = toml_repair::repair(text, &ARRAY_OF_TABLES_KEYS);
            let mut r = DiagnosticCollector::from_repaired_text(&repaired, file_name);
            if let Ok(document) = DeTable::parse(&repaired.text) {
                parse_document(document.get_ref(), text, tolerated, &mut r);
            }
            build_report(r, None)
        }
    }
}

/// Recognises common formats other than TOML, and returns an error message and help text.
fn detect_non_toml_format(text: &str) -> Option<(&'static str, &'static str)> {
    let first_line = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'))?;
    let vendor_prefixes = ["set ", "config ", "version ", "system {", "security {"];
    if vendor_prefixes.iter().any(|start| first_line.starts_with(start)) && !first_line.contains('=') {
        return Some((
            "the file looks like the configuration of another firewall",
            "convert it with `tidegate policy import`",
        ));
    }
    first_line.starts_with('{').then_some(("the file looks like JSON", "a policy must be written in TOML"))
}

/// Builds the report. If there are no errors, also compiles the rules and adds the resulting warnings.
fn build_report(mut r: DiagnosticCollector<'_>, file: Option<PolicyFile>) -> CheckReport {
    let mut file = file.filter(|_| !r.has_errors());
    if let Some(file) = &mut file {
        match Matcher::new(file) {
            Ok(matcher) => {
                file.shadowed_rules = warnings::warn_and_find_shadowed_rules(file, &matcher, &mut r)
            }
            Err(error @ (CompileError::TooComplex | CompileError::Names(_))) => {
                let help = "if several rules are identical except for their addresses, put the addresses in \
                    an [[address_set]] and use a single rule";
                r.error(0, error.to_string(), help.to_string());
            }
        }
    }
    let file = file.filter(|_| !r.has_errors());
    let (errors, warnings) = r.into_errors_and_warnings();
    CheckReport { errors, warnings, parsed_policy: file }
}

fn parse_document(
    document: &DeTable<'_>,
    text: &str,
    tolerated: Tolerated,
    r: &mut DiagnosticCollector<'_>,
) -> PolicyFile {
    let root = TomlSection::open(document, 0, "the policy file".into(), POLICY_KEYS, r);
    let (mut zones, mut sets, mut apps) = (IndexByName::new(), IndexByName::new(), IndexByName::new());
    let mut remaining_prefix_budget = PREFIXES_PER_POLICY_MAX + 1;
    let nat64_entries = nat64::open_entries(&root, r);
    let timeouts = timeouts::parse_timeouts(&root, r);
    let tcp = tcp::parse_tcp(&root, r);
    let mss = tcp::parse_mss(&root, r);
    let session_ttl = timeouts::parse_session_ttl(&root, r);
    let log_settings = log::parse_log(&root, r);
    let replication = replication::parse_replication(&root, r);
    let limits = limits::parse_limits(&root, r);
    let mut limit_index_by_name: IndexByName = IndexByName::new();
    let named_limits: Vec<NamedLimit> = limits::parse_named_limits(&root, &mut limit_index_by_name, r);
    let groups = groups::parse_groups(&root, r);
    let zone_tables = objects::parse_zones(&root, &mut zones, r);
    let missing_services = services::find_missing_services(document, &zone_tables, r);
    let address_sets = objects::parse_address_sets(&root, &mut sets, &mut remaining_prefix_budget, r);
    let mut lists = IndexByName::new();
    let address_lists = lists::parse_address_lists(&root, &mut lists, &sets, r);
    let mut applications = objects::parse_applications(&root, &mut apps, r);
    inline_applications::declare(&root, &mut applications, &mut apps, r);
    let aging = aging::parse_aging(&root, &apps, r);
    let term_counts: Vec<usize> = applications.iter().map(|a| a.terms.len()).collect();
    let mut schedule_index_by_name = IndexByName::new();
    let schedules = schedules::parse_schedules(&root, &mut schedule_index_by_name, r);
    let mut objects = PolicyObjects {
        zone_index_by_name: &zones,
        address_set_index_by_name: &sets,
        address_list_index_by_name: &lists,
        application_index_by_name: &apps,
        limit_index_by_name: &limit_index_by_name,
        schedule_index_by_name: &schedule_index_by_name,
        term_counts_by_application: &term_counts,
        remaining_prefix_budget,
    };
    let with_services_and_limit = |(table, zone): (TomlSection<'_>, Zone)| {
        let permitted_host_services = services::parse_services(&table, &mut objects, r);
        let limit: Option<LimitIndex> = limits::parse_zone_limit(&table, &limit_index_by_name, r);
        Zone { permitted_host_services, limit, ..zone }
    };
    let zone_list = zone_tables.into_iter().map(with_services_and_limit).collect();
    let rules = rules::parse_rules(&root, &mut objects, r);
    let (gateway, auth_target_address_set_indices) =
        gateway::parse_gateway(&root, &mut objects, &groups, &address_sets, r);
    let wireguard = wireguard::parse_wireguard(&root, &objects, &groups, gateway.as_ref(), r);
    let pools = gateway.iter().flat_map(|it| &it.auth_groups).flat_map(|group| group.pool.iter().copied());
    let client_prefixes: Vec<_> =
        pools.chain(wireguard.iter().flat_map(|it| it.tunnel_routed_prefixes())).collect();
    let gateway_binding = GatewayListenConfig::from_settings(gateway.as_ref(), wireguard.as_ref());
    let mut public_addresses = nat::PublicAddresses::parse(&root, &groups, &client_prefixes, r);
    let (source_nat, source_nat_offsets) =
        nat::parse_source_nat(&root, &mut objects, &mut public_addresses, r);
    let nat64 = nat64::parse_entries(nat64_entries, &mut objects, &mut public_addresses, r);
    let nat_pools = public_addresses.into_pools(r);
    let (static_nat, prefix_nat) = destination_nat::parse_static_nat(&root, &objects, &nat_pools, &groups, r);
    let destination_nat =
        destination_nat::parse_destination_nat(&root, &mut objects, &groups, gateway_binding, r);
    let mut file = PolicyFile {
        timeouts,
        tcp,
        mss,
        session_ttl,
        log_settings,
        replication,
        aging,
        limits,
        named_limits,
        groups,
        uplinks: uplinks::parse_uplinks(&root, r),
        virtual_services: Arc::default(),
        nat_pools,
        source_nat,
        nat64,
        destination_nat,
        static_nat,
        prefix_nat,
        gateway: gateway.map(Arc::new),
        wireguard: wireguard.map(Arc::new),
        zones: zone_list,
        address_sets,
        address_lists,
        schedules,
        applications,
        rules,
        key_needing_newest_format: None,
        text: text.into(),
        network_references: port_references::find_network_references(document, &r.line_starts),
        auth_target_address_set_indices,
        shadowed_rules: BTreeMap::new(),
    };
    file.virtual_services = Arc::new(virtual_services::parse_virtual_services(&root, &objects, &file, r));
    file.key_needing_newest_format = r.key_requiring_newest_format.take();
    replication::check_replication(&root, &file, r);
    aging::check_aging(&root, &file, r);
    services::check_source_prefix_limit(&file, r);
    if !r.has_errors() {
        nat::check_source_nat(&file, &source_nat_offsets, r);
        nat64::check_entries(&file, r);
        virtual_services::check_advertised_resolvers(document, &file, r);
        nat64_rules::check_rules(&file, tolerated.unintended_access, r);
        crate::parse::balance::check_balance(&root, &file, r);
    }
    services::report_missing_services(missing_services, tolerated.unintended_access, r);
    file
}
