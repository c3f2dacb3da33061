//! Implements `policy show --effective`: every effective setting, and whether it comes from the file or a
//! default.

use crate::core::display::protocol_name;
use tidegate_api::Setting;
use tidegate_rules::{
    AddressRef, AgingSettings, AuthGroup, CLUSTER_RESERVE_PERCENT_DEFAULT, EarlyAgeout, EarlyAgeoutScope,
    GatewaySettings, LogSettings, MssSettings, NamedLimit, PolicyFile, ProtocolSet, ReplicationSettings,
    SessionLimitSettings, SessionRate, SessionTtl, TcpSettings, TimeWaitSetting, Timeouts, WireGuardSettings,
    Zone, ZoneService,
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
    let MssSettings { all_tcp, fits_mtu, tunnel_mss } = file.mss;
    let without_number = if fits_mtu { "mtu" } else { "unset (no clamping)" };
    add("mss", "all_tcp", all_tcp.map_or(without_number.to_owned(), |b| format!("{b} bytes")));
    add("mss", "tunnel", tunnel_mss.map_or("unset (same as all_tcp)".to_owned(), |b| format!("{b} bytes")));
    let LogSettings { log_default_deny } = file.log_settings;
    add("log", "default_deny", log_default_deny.to_string());
    for (key, value) in replication_settings(&file.replication) {
        add("replication", key, value);
    }
    for (key, value) in aging_settings(file) {
        add("aging", key, value);
    }
    let SessionLimitSettings {
        reserve_percent,
        sessions_per_source,
        half_open_percent,
        is_fair_share_disabled,
    } = file.limits;
    let reserve = reserve_percent.map(|p| format!("{p} %"));
    let reserve = reserve.unwrap_or_else(|| {
        format!("unset ({CLUSTER_RESERVE_PERCENT_DEFAULT} % in a cluster, 0 % standalone)")
    });
    add("limits", "reserve_percent", reserve);
    add("limits", "sessions_per_source", format_limit(sessions_per_source, ""));
    add("limits", "half_open_percent", format_limit(half_open_percent, " %"));
    add("limits", "fair_share", (!is_fair_share_disabled).to_string());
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
    for (i, limit) in file.named_limits.iter().enumerate() {
        let table: Option<&toml::Value> = file_toml.get("limit").and_then(|limits| limits.get(i));
        let label: String = format!("limit {}", limit.name);
        entries
            .extend(named_limit_settings(limit).map(|(key, value)| table_setting(table, &label, key, value)));
    }
    for (i, zone) in file.zones.iter().enumerate() {
        let table: Option<&toml::Value> = file_toml.get("zone").and_then(|zones| zones.get(i));
        let label: String = format!("zone {}", zone.name);
        entries
            .extend(zone_settings(file, zone).map(|(key, value)| table_setting(table, &label, key, value)));
    }
    entries.extend(file.gateway.iter().flat_map(|gateway| self::gateway_settings(gateway, &file_toml)));
    entries.extend(file.wireguard.iter().flat_map(|it| wireguard_settings(it, file_toml.get("wireguard"))));
    entries
}

/// Builds the setting `label.key`. The value comes from the file if `table` has the key.
fn table_setting(table: Option<&toml::Value>, label: &str, key: &str, value: String) -> Setting {
    let origin: &str = if table.is_some_and(|table| table.get(key).is_some()) { "file" } else { "default" };
    Setting { key: format!("{label}.{key}"), value, value_origin: origin.to_owned() }
}

fn format_limit(limit: u32, unit: &str) -> String {
    if limit == 0 { "0 (no limit)".to_owned() } else { format!("{limit}{unit}") }
}

fn named_limit_settings(limit: &NamedLimit) -> [(&'static str, String); 9] {
    let NamedLimit {
        name: _,
        id: _,
        sessions_per_source,
        sessions_per_destination,
        new_per_source,
        ipv6_prefix_len,
        syn_flood_handshakes,
        bandwidth_per_source,
        bandwidth,
        is_log_only,
        text_offset: _,
    } = *limit;
    let (rate, burst): (String, String) = match new_per_source {
        Some(SessionRate { sessions, period_s, burst }) => {
            (format!("{sessions}/{}", if period_s == 1 { "s" } else { "m" }), burst.to_string())
        }
        None => ("unset (no limit)".to_owned(), "unset".to_owned()),
    };
    [
        ("sessions_per_source", format_limit(sessions_per_source, "")),
        ("sessions_per_destination", format_limit(sessions_per_destination, "")),
        ("new_per_source", rate),
        ("burst", burst),
        ("ipv6_prefix", ipv6_prefix_len.to_string()),
        ("syn_flood", format_limit(syn_flood_handshakes, "")),
        ("bandwidth_per_source", bandwidth_per_source.to_string()),
        ("bandwidth", bandwidth.to_string()),
        ("log_only", is_log_only.to_string()),
    ]
}

fn zone_settings(file: &PolicyFile, zone: &Zone) -> [(&'static str, String); 3] {
    let limit: Option<&NamedLimit> = zone.limit.and_then(|index| file.named_limits.get(usize::from(index.0)));
    [
        ("services", describe_services(file, zone)),
        ("limit", limit.map_or("none".to_owned(), |limit| limit.name.to_string())),
        (
            "reverse_path",
            match zone.reverse_path {
                tidegate_rules::ReversePath::Strict => "true",
                tidegate_rules::ReversePath::Off => "false",
                tidegate_rules::ReversePath::Narrow => "unset (inside addresses of other zones are dropped)",
            }
            .to_owned(),
        ),
    ]
}

fn describe_services(file: &PolicyFile, zone: &Zone) -> String {
    let Some(services) = &zone.permitted_host_services else {
        return "unset (ports permit all services, and tunnels none)".to_owned();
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
        entries.push(table_setting(table, name, key, value));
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
    values.map(|(key, value)| table_setting(table, "wireguard", key, value)).into()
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

fn aging_settings(file: &PolicyFile) -> [(&'static str, String); 6] {
    let AgingSettings {
        high_watermark,
        low_watermark,
        early_ageout_s,
        dwell_s,
        early_ageout_overrides,
        displace_idle,
    } = &file.aging;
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
        ("displace_idle", displace_idle.map_or("off".to_owned(), |it| it.to_string())),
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
        ("setup_ack", setup_ack.into_str().to_owned()),
        ("setup_ack_timeout_ms", format!("{setup_ack_timeout_ms} ms")),
        ("setup_ack_on_timeout", setup_ack_on_timeout.into_str().to_owned()),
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

    fn setting_lines(text: &str) -> Vec<String> {
        let report = tidegate_policy::check(text, "p");
        let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
        let settings = super::effective_settings(&file);
        settings.iter().map(|s| format!("{} = {} [{}]", s.key, s.value, s.value_origin)).collect()
    }

    /// Fails if a setting is missing, or is read from the table of another limit or zone.
    #[test]
    fn limit_and_zone_settings_are_listed() {
        let text = r#"
            limit = [
                { name = "x", sessions_per_source = 2, sessions_per_destination = 3, syn_flood = 4 },
                { name = "y", new_per_source = "30/m", ipv6_prefix = 64, log_only = true },
            ]
            zone = [
                { name = "a", services = ["any"] },
                { name = "b", services = ["ssh"], limit = "y", reverse_path = true },
            ]
        "#;
        let lines = setting_lines(text);
        for expected in [
            "limit x.sessions_per_source = 2 [file]",
            "limit x.sessions_per_destination = 3 [file]",
            "limit x.syn_flood = 4 [file]",
            "limit x.new_per_source = unset (no limit) [default]",
            "limit y.new_per_source = 30/m [file]",
            "limit y.burst = 30 [default]",
            "limit y.ipv6_prefix = 64 [file]",
            "limit y.log_only = true [file]",
            "zone a.limit = none [default]",
            "zone b.limit = y [file]",
            "zone b.reverse_path = true [file]",
            "zone a.services = any [file]",
            "zone b.services = ssh [file]",
        ] {
            assert!(lines.iter().any(|line| line == expected), "{expected}: {lines:#?}");
        }
    }

    #[test]
    fn fair_share_shows_whether_it_is_active() {
        for (text, expected) in
            [("[limits]", "true [default]"), ("[limits]\nfair_share = false", "false [file]")]
        {
            let lines = setting_lines(text);
            assert!(lines.contains(&format!("limits.fair_share = {expected}")), "{expected}: {lines:#?}");
        }
    }
}
