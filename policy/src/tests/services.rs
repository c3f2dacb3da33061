//! Tests the parsing and diagnostics of a zone's `services`, which control access to the nodes themselves.

use super::*;
use tidegate_rules::LocalConnection;

const PERMIT_ALL_RULE: &str = "[[rule]]\nname = \"r\"\nfrom = \"a\"\nto = \"b\"\nsource = \"any\"\ndestination = \"any\"\n\
                    application = \"any\"\naction = \"permit\"\n";

fn policy_with_services(services: &str) -> String {
    format!(
        "[[zone]]\nname = \"a\"\nservices = {services}\n[[zone]]\nname = \"b\"\nservices = []\n{PERMIT_ALL_RULE}"
    )
}

/// Fails if a mistake is accepted or gets the wrong message.
#[test]
fn invalid_services_are_reported() {
    for (services, message) in [
        ("\"ssh\"", "is the string `ssh`, not a list"),
        ("[22]", "a service of zone `a` is an integer"),
        ("[\"shs\"]", "did you mean \"ssh\"?"),
        ("[{ service = \"ssh\" }]", "has no `source`"),
        ("[{ source = \"any\" }]", "has no `service`"),
        ("[{ service = \"ssh\", source = \"nobody\" }]", "there is no address set `nobody`"),
        ("[\"ssh\", \"ssh\"]", "lists the same service twice"),
    ] {
        let output = format_diagnostics(&check(&policy_with_services(services), "p"));
        assert!(output.contains(message), "{services}: {output}");
    }
}

/// Fails if a built-in service name overrides a custom application, which would change the meaning of an
/// existing policy. Also fails if an address set that only services use is reported as unused.
#[test]
fn custom_application_overrides_builtin_service() {
    let custom_tables = "[[application]]\nname = \"metrics\"\nprotocol = \"tcp\"\ndestination_port = 9100\n\
               [[address_set]]\nname = \"monitor\"\nprefixes = [\"10.0.0.0/30\"]\n";
    let text = policy_with_services("[{ service = \"metrics\", source = \"monitor\" }]") + custom_tables;
    let report = check(&text, "p");
    assert!(report.warnings.is_empty(), "{}", format_diagnostics(&report));
    let file = report.parsed_policy.unwrap();
    let permits = |source: &str, port| {
        let source = source.parse().unwrap();
        file.permits_local_connection(&LocalConnection {
            is_from_tunnel: false,
            source_zone: "a".to_owned(),
            source,
            local_port: port,
            is_to_metrics_endpoint: port == 9477,
        })
    };
    assert!(permits("10.0.0.2", 9100) && !permits("10.0.0.4", 9100) && !permits("10.0.0.2", 9477));
}

/// Fails if services can list more prefixes than the lookup in the kernel supports.
#[test]
fn service_source_prefixes_are_limited() {
    let prefixes: Vec<String> =
        (0..50_001_u32).map(|n| format!("\"10.{}.{}.{}\"", n >> 16, n >> 8 & 255, n & 255)).collect();
    let set = format!("[[address_set]]\nname = \"many\"\nprefixes = [{}]\n", prefixes.join(", "));
    let ssh_service = "{ service = \"ssh\", source = \"many\" }";
    assert!(check(&(policy_with_services(&format!("[{ssh_service}]")) + &set), "p").errors.is_empty());
    let both =
        policy_with_services(&format!("[{ssh_service}, {}]", ssh_service.replace("ssh", "ping"))) + &set;
    assert!(format_diagnostics(&check(&both, "p")).contains("more than 100000 prefixes"));
}

const WIREGUARD_SITE: &str = r#"zone = [{ name = "tunnel" }, { name = "branch" }]
group = [{ id = 1, addresses = { inside = "10.0.2.1" } }]
[wireguard]
group = 1
public_key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="
[[wireguard.peer]]
name = "ann"
public_key = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI="
allowed = ["10.98.0.2/32"]
zone = "branch"
"#;

/// Fails if a new policy may omit the key, or if a stored one may not.
#[test]
fn missing_services_is_refused_only_in_new_policy() {
    let text = "# A comment.\n[[zone]]\nname = \"a\"\n";
    for report in [check(text, "p"), crate::check_at_time(text, "p", 0), crate::check_first_policy(text, "p")]
    {
        let [error] = &report.errors[..] else { panic!("{:?}", report.errors) };
        assert_eq!((error.line, &*error.message), (2, "zone `a` has no `services`"));
        let help: &str = error.suggestion.as_deref().unwrap();
        assert!(["[\"ssh\", \"ping\"]", "[]", "[\"any\"]"].iter().all(|it| help.contains(it)), "{help}");
    }
    for report in [crate::check_committed_policy(text, "p"), crate::check_stored_policy(text, "p", 0)] {
        assert!(report.warnings.iter().any(|it| it.message == "zone `a` has no `services`"));
        assert_eq!(report.parsed_policy.unwrap().zones[0].permitted_host_services, None);
    }
}

/// Fails if a rollback tolerates more than the missing key, or if a first start refuses more.
#[test]
fn missing_services_is_tolerated_separately() {
    assert!(crate::check_stored_policy("", "p", 0).parsed_policy.is_none());
    assert!(crate::check_first_policy("", "p").parsed_policy.is_some());
}

/// Fails if a VPN zone needs the key, or is offered `["any"]` because its peer has an error.
#[test]
fn vpn_zones_need_no_services() {
    for text in ["[[zone]]\nname = \"tunnel\"\n", WIREGUARD_SITE] {
        let report = check(text, "p");
        assert!(report.errors.is_empty(), "{}", format_diagnostics(&report));
    }
    for (old, new) in
        [("10.98.0.2/32", "nonsense"), (", { name = \"branch\" }", ""), ("{ name = \"tunnel\" }, ", "")]
    {
        let report = check(&WIREGUARD_SITE.replace(old, new), "p");
        let output = format_diagnostics(&report);
        assert!(!report.errors.is_empty() && !output.contains("[\"any\"]"), "{output}");
    }
}

/// Fails if one mistake in the key causes two errors.
#[test]
fn faulty_services_is_not_also_missing() {
    for line in ["servics = []", "services = 1"] {
        let report = check(&format!("[[zone]]\nname = \"a\"\n{line}\n"), "p");
        assert_eq!(report.errors.len(), 1, "{}", format_diagnostics(&report));
    }
}
