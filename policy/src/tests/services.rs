//! Tests the parsing and diagnostics of a zone's `services`, which control access to the nodes themselves.

use super::*;
use tidegate_rules::OwnConnection;

const RULE: &str = "[[rule]]\nname = \"r\"\nfrom = \"a\"\nto = \"b\"\nsource = \"any\"\ndestination = \"any\"\n\
                    application = \"any\"\naction = \"permit\"\n";

fn zone(services: &str) -> String {
    format!("[[zone]]\nname = \"a\"\nservices = {services}\n[[zone]]\nname = \"b\"\n{RULE}")
}

/// Fails if a mistake is accepted or gets the wrong message.
#[test]
fn mistakes_are_named_with_their_remedy() {
    for (services, message) in [
        ("\"ssh\"", "is the string `ssh`, not a list"),
        ("[22]", "a service of zone `a` is an integer"),
        ("[\"shs\"]", "did you mean \"ssh\"?"),
        ("[{ service = \"ssh\" }]", "has no `source`"),
        ("[{ source = \"any\" }]", "has no `service`"),
        ("[{ service = \"ssh\", source = \"nobody\" }]", "there is no address set `nobody`"),
        ("[\"ssh\", \"ssh\"]", "lists the same service twice"),
    ] {
        let said = print(&check(&zone(services), "p"));
        assert!(said.contains(message), "{services}: {said}");
    }
}

/// Fails if a built-in service name overrides a custom application, which would change the meaning of an
/// existing policy. Also fails if an address set that only services use is reported as unused.
#[test]
fn own_applications_count_before_names_that_only_nodes_know() {
    let own = "[[application]]\nname = \"metrics\"\nprotocol = \"tcp\"\ndestination_port = 9100\n\
               [[address_set]]\nname = \"monitor\"\nprefixes = [\"10.0.0.0/30\"]\n";
    let text = zone("[{ service = \"metrics\", source = \"monitor\" }]") + own;
    let report = check(&text, "p");
    assert!(report.warnings.is_empty(), "{}", print(&report));
    let file = report.file.unwrap();
    let lets_in = |source: &str, port| {
        let source = source.parse().unwrap();
        file.lets_in(&OwnConnection { zone: "a".to_owned(), source, port, is_metrics: port == 9477 })
    };
    assert!(lets_in("10.0.0.2", 9100) && !lets_in("10.0.0.4", 9100) && !lets_in("10.0.0.2", 9477));
}

/// Fails if services can list more prefixes than the lookup in the kernel supports.
#[test]
fn services_name_a_bounded_number_of_prefixes() {
    let prefixes: Vec<String> =
        (0..50_001_u32).map(|n| format!("\"10.{}.{}.{}\"", n >> 16, n >> 8 & 255, n & 255)).collect();
    let set = format!("[[address_set]]\nname = \"many\"\nprefixes = [{}]\n", prefixes.join(", "));
    let one = "{ service = \"ssh\", source = \"many\" }";
    assert!(check(&(zone(&format!("[{one}]")) + &set), "p").errors.is_empty());
    let both = zone(&format!("[{one}, {}]", one.replace("ssh", "ping"))) + &set;
    assert!(print(&check(&both, "p")).contains("more than 100000 prefixes"));
}
