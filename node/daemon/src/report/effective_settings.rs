//! Implements `policy show --effective`: every effective setting, and whether it comes from the file or a
//! default.

use crate::core::display::protocol_name;
use tidegate_api::Setting;
use tidegate_rules::{
    AddressRef, AgingSettings, AuthGroup, CLUSTER_RESERVE_PERCENT_DEFAULT, EarlyAgeout, EarlyAgeoutScope,
    GatewaySettings, LogSettings, MssSettings, PolicyFile, ProtocolSet, ReplicationSettings,
    SessionLimitSettings, SessionTtl, TcpSettings, TimeWaitSetting, Timeouts, WireGuardSettings, Zone,
    ZoneService,
};

/// Returns all effective settings, in the order of the file format.
pub(crate) fn effective_settings(file: &PolicyFile) -> Vec<Setting> {
    let file_toml: toml::Table = toml::from_str(file.text()).unwrap_or_default();
    let mut entries = Vec::new();
    let mut add = |section: &str, key: &str, value: String| {
        let in_file = file_toml.get(section).and_then(|s| s.get(key)).is_some();
        let from = if in_file { "file" } else { "default" };
        entries.push(Setting { key: format!("{section}.{key}"), value, value_origin: from.to_owned() });
    };
    // Destructure exhaustively, so that a new setting cannot be forgotten.
    let Timeouts { tcp_s, udp_s, icmp_s, icmp_reply_s, sctp_s, other_s } = file.timeouts;
    for (key, value) in [
        ("tcp", tcp_s),
        ("udp", udp_s),
        ("icmp", icmp_s),
        ("icmp_reply", icmp_reply_s),
        ("sctp", sctp_s),
        ("other", other_s),
    ] {
        add("timeouts", key, format!("{value} s"));
    }
    let TcpSettings {
        initial_timeout_s,
        rst_invalidate,
        fin_invalidate,
        time_wait,
        half_close_time_wait,
        syn_check,
        strict_syn_check,
        sequence_check,
        rst_sequence_check,
        syn_check_in_tunnel,
    } = file.tcp;
    add("tcp", "initial_timeout", format!("{initial_timeout_s} s"));
    add("tcp", "rst_invalidate", rst_invalidate.to_string());
    add("tcp", "fin_invalidate", fin_invalidate.to_string());
    let time_wait = match time_wait {
        TimeWaitSetting::Seconds(s) => format!("{s} s"),
        TimeWaitSetting::Ageout => "ageout".to_owned(),
    };
    add("tcp", "time_wait", time_wait);
    add("tcp", "half_close_time_wait", half_close_time_wait.to_string());
    add("tcp", "syn_check", syn_check.to_string());
    add("tcp", "strict_syn_check", strict_syn_check.to_string());
    add("tcp", "sequence_check", sequence_check.to_string());
    add("tcp", "rst_sequence_check", rst_sequence_check.to_string());
    add("tcp", "syn_check_in_tunnel", syn_check_in_tunnel.to_string());
    let MssSettings { all_tcp, tunnel_mss } = file.mss;
    add("mss", "all_tcp", all_tcp.map_or("unset (no clamping)".to_owned(), |b| format!("{b} bytes")));
    add("mss", "tunnel", tunnel_mss.map_or("unset (same as all_tcp)".to_owned(), |b| format!("{b} bytes")));
    let LogSettings { log_default_deny } = file.log_settings;
    add("log", "default_deny", log_default_deny.to_string());
    for (key, value) in replication_settings(&file.replication) {
        add("replication", key, value);
    }
    for (key, value) in aging_settings(file) {
        add("aging", key, value);
    }
    let SessionLimitSettings { reserve_percent, sessions_per_source, half_open_percent } = file.limits;
    let reserve = reserve_percent.map(|p| format!("{p} %"));
    let reserve = reserve.unwrap_or_else(|| {
        format!("unset ({CLUSTER_RESERVE_PERCENT_DEFAULT} % in a cluster, 0 % standalone)")
    });
    add("limits", "reserve_percent", reserve);
    let format_limit =
        |n: u32, unit: &str| if n == 0 { "0 (no limit)".to_owned() } else { format!("{n}{unit}") };
    add("limits", "sessions_per_source", format_limit(sessions_per_source, ""));
    add("limits", "half_open_percent", format_limit(half_open_percent, " %"));
    let SessionTtl { default, port_entries } = &file.session_ttl;
    let default = default.map_or("unset (the protocol's timeout applies)".to_owned(), |t| format!("{t} s"));
    add("session_ttl", "default", default.replace("never s", "never"));
    for entry in port_entries {
        let ports = entry.ports.map_or("every port".to_owned(), |p| format!("port {p}"));
        let value =
            format!("protocol {}, {ports}: {} s", entry.protocol, entry.timeout).replace("never s", "never");
        entries.push(Setting {
            key: format!("session_ttl.port {}", entry.id),
            value,
            value_origin: "file".to_owned(),
        });
    }
    for zone in &file.zones {
        let from = if zone.permitted_host_services.is_some() { "file" } else { "default" };
        let key = format!("zone {}.services", zone.name);
        entries.push(Setting { key, value: describe_services(file, zone), value_origin: from.to_owned() });
    }
    entries.extend(file.gateway.iter().flat_map(|gateway| self::gateway_settings(gateway, &file_toml)));
    entries.extend(file.wireguard.iter().flat_map(|it| wireguard_settings(it, file_toml.get("wireguard"))));
    entries
}

fn describe_services(file: &PolicyFile, zone: &Zone) -> String {
    let Some(services) = &zone.permitted_host_services else {
        return "unset (all services permitted)".to_owned();
    };
    let describe_service = |service: &ZoneService| {
        let name = file.service_name(service.service_ref);
        match service.permitted_sources.as_slice() {
            [AddressRef::Any] => name.to_owned(),
            source => {
                let source: Vec<String> = source.iter().map(|address| file.address_name(*address)).collect();
                format!("{name} from {}", source.join(" and "))
            }
        }
    };
    match services.as_slice() {
        [] => "none".to_owned(),
        items => items.iter().map(describe_service).collect::<Vec<_>>().join(", "),
    }
}

/// Returns the settings of `[gateway]`, its auth groups and its RADIUS servers. Users are only counted.
fn gateway_settings(settings: &GatewaySettings, file_toml: &toml::Table) -> Vec<Setting> {
    let GatewaySettings {
        redundancy_group,
        port,
        inside_interface,
        certificate_chain_pem: _,
        auth_groups,
        users,
        radius,
    } = settings;
    let mut entries = Vec::new();
    let mut add = |table: Option<&toml::Value>, name: &str, key: &str, value: String| {
        let from = if table.is_some_and(|table| table.get(key).is_some()) { "file" } else { "default" };
        entries.push(Setting { key: format!("{name}.{key}"), value, value_origin: from.to_owned() });
    };
    let table = file_toml.get("gateway");
    add(table, "gateway", "group", redundancy_group.0.to_string());
    add(table, "gateway", "port", port.to_string());
    add(table, "gateway", "inside", inside_interface.to_string());
    add(table, "gateway", "certificate", "set".to_owned());
    for (i, auth_group) in auth_groups.iter().enumerate() {
        let table = file_toml.get("auth_group").and_then(|groups| groups.get(i));
        let name = format!("auth_group {}", auth_group.name);
        for (key, value) in auth_group_settings(auth_group) {
            add(table, &name, key, value);
        }
    }
    let value = users.len().to_string();
    entries.push(Setting { key: "user (number)".to_owned(), value, value_origin: "file".to_owned() });
    for server in radius {
        let group = server.default_auth_group_index.and_then(|group| auth_groups.get(usize::from(group)));
        let group = group.map_or("from the server's reply", |group| &group.name);
        let value =
            format!("{} attempts with a timeout of {} s; group: {group}", server.tries, server.timeout_s);
        entries.push(Setting {
            key: format!("radius {}", server.address),
            value,
            value_origin: "file".to_owned(),
        });
    }
    entries
}

fn wireguard_settings(settings: &WireGuardSettings, table: Option<&toml::Value>) -> Vec<Setting> {
    let WireGuardSettings {
        redundancy_group,
        port,
        inside_interface,
        public_key,
        peer_address_pool,
        mtu,
        endpoint,
        routes,
        dns_servers,
        peers,
    } = settings;
    let values = [
        ("group", redundancy_group.0.to_string()),
        ("port", port.to_string()),
        ("inside", inside_interface.to_string()),
        ("public_key", public_key.to_string()),
        ("pool", format_list(peer_address_pool)),
        ("mtu", mtu.to_string()),
        ("endpoint", endpoint.as_ref().map_or("the group's virtual address".to_owned(), ToString::to_string)),
        ("routes", if routes.is_empty() { "all traffic".to_owned() } else { format_list(routes) }),
        ("dns", format_list(dns_servers)),
        ("peer", tidegate_api::format_count(peers.len() as u64, "peer")),
    ];
    let setting = |(key, value): (&str, String)| {
        let from = if table.is_some_and(|table| table.get(key).is_some()) { "file" } else { "default" };
        Setting { key: format!("wireguard.{key}"), value, value_origin: from.to_owned() }
    };
    values.map(setting).into()
}

fn format_list(items: &[impl ToString]) -> String {
    match items {
        [] => "none".to_owned(),
        items => items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
    }
}

fn auth_group_settings(group: &AuthGroup) -> [(&'static str, String); 12] {
    let AuthGroup {
        name: _,
        client_ca_pem,
        pool,
        app_tunnel_destinations,
        full_tunnel,
        dpd_s,
        inactivity_timeout_s,
        dormant_timeout_s,
        max_duration_minutes,
        reconnect_enable,
        revoked_certificates,
        issuers: _,
        dns_servers,
        search_domains,
    } = group;
    let format_items = |prefixes: &[ipnet::IpNet]| format_list(prefixes);
    let format_or_off =
        |n: u32, unit: &str| if n == 0 { "0 (off)".to_owned() } else { format!("{n} {unit}") };
    [
        ("ca", if client_ca_pem.is_some() { "set" } else { "unset (users only)" }.to_owned()),
        ("pool", format_items(pool)),
        ("targets", format_items(app_tunnel_destinations)),
        ("full_tunnel", full_tunnel.to_string()),
        ("dpd", format!("{dpd_s} s")),
        ("inactivity", format_or_off(*inactivity_timeout_s, "s")),
        ("dormant_timeout", format!("{dormant_timeout_s} s")),
        ("max_duration", format_or_off(*max_duration_minutes, "min")),
        ("reconnect_enable", reconnect_enable.to_string()),
        (
            "crl",
            if revoked_certificates.is_empty() {
                "none".to_owned()
            } else {
                format!("{} certificates", revoked_certificates.len())
            },
        ),
        ("dns", format_list(dns_servers)),
        ("search", format_list(search_domains)),
    ]
}

fn aging_settings(file: &PolicyFile) -> [(&'static str, String); 5] {
    let AgingSettings { high_watermark, low_watermark, early_ageout_s, dwell_s, early_ageout_overrides } =
        &file.aging;
    let describe_entry = |e: &EarlyAgeout| {
        let scope = match e.scope {
            EarlyAgeoutScope::Application(a) => file.application_name(a).to_owned(),
            EarlyAgeoutScope::Protocol(protocol) => protocol_name(protocol),
            EarlyAgeoutScope::Defaults => "defaults".to_owned(),
        };
        format!("{scope} {}", e.remaining_timeout_cutoff)
    };
    let early = early_ageout_overrides.iter().map(describe_entry).collect::<Vec<_>>().join(", ");
    [
        ("high_watermark", format!("{high_watermark} %")),
        ("low_watermark", format!("{low_watermark} %")),
        ("early_ageout", format!("{early_ageout_s} s")),
        ("dwell", format!("{dwell_s} s")),
        ("early", if early.is_empty() { "none".to_owned() } else { early }),
    ]
}

fn replication_settings(settings: &ReplicationSettings) -> [(&'static str, String); 8] {
    let ReplicationSettings {
        heartbeat_interval_ms,
        heartbeat_misses,
        setup_ack,
        setup_ack_timeout_ms,
        setup_ack_on_timeout,
        park_ms,
        replicated_protocols,
        min_age_s,
    } = settings;
    let parking = match park_ms {
        None => "unset (packets wait up to 20-200 ms for their session)".to_owned(),
        Some(0) => "0 ms (off)".to_owned(),
        Some(ms) => format!("{ms} ms"),
    };
    [
        ("heartbeat_interval_ms", format!("{heartbeat_interval_ms} ms")),
        ("heartbeat_misses", heartbeat_misses.to_string()),
        ("setup_ack", setup_ack.name().to_owned()),
        ("setup_ack_timeout_ms", format!("{setup_ack_timeout_ms} ms")),
        ("setup_ack_on_timeout", setup_ack_on_timeout.name().to_owned()),
        ("park_ms", parking),
        ("protocols", describe_protocols(replicated_protocols)),
        ("min_age_s", format!("{min_age_s} s")),
    ]
}

/// Lists the protocols in the set, or those excluded from it, whichever list is shorter.
fn describe_protocols(set: &ProtocolSet) -> String {
    let format_items =
        |numbers: Vec<u8>| numbers.into_iter().map(protocol_name).collect::<Vec<_>>().join(", ");
    let excluded: Vec<u8> = (0..=u8::MAX).filter(|p| !set.contains(*p)).collect();
    match excluded.len() {
        0 => "any".to_owned(),
        1..128 => format!("all but {}", format_items(excluded)),
        _ => format_items(set.iter().collect()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn j11_settings_report_their_source() {
        // Fails if a default value that is written in the file is reported as coming from "default".
        let text = "[tcp]\ninitial_timeout = 20\n[mss]\nall_tcp = 1400\n[timeouts]\nudp = 30\n\
                    [replication]\nsetup_ack = \"one\"\npark_ms = 40\n";
        let report = tidegate_policy::check(text, "p");
        let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
        let all = super::effective_settings(&file);
        let find =
            |key: &str| all.iter().find(|s| s.key == key).map(|s| (s.value.clone(), s.value_origin.clone()));
        assert_eq!(find("tcp.initial_timeout"), Some(("20 s".into(), "file".into())));
        assert_eq!(find("timeouts.udp"), Some(("30 s".into(), "file".into())));
        assert_eq!(find("timeouts.tcp"), Some(("1800 s".into(), "default".into())));
        assert_eq!(find("tcp.sequence_check"), Some(("true".into(), "default".into())));
        assert_eq!(find("replication.setup_ack"), Some(("one".into(), "file".into())));
        assert_eq!(find("replication.park_ms"), Some(("40 ms".into(), "file".into())));
        assert_eq!(find("replication.protocols"), Some(("any".into(), "default".into())));
        assert_eq!(find("mss.all_tcp"), Some(("1400 bytes".into(), "file".into())));
        assert_eq!(find("mss.tunnel"), Some(("unset (same as all_tcp)".into(), "default".into())));
    }
}
