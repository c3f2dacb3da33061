//! Two policies for testing atomic policy changes. Test flows can distinguish them, and any mix of the two
//! permits a flow that both deny.

use tidegate_lab::policies::{application, rule};

/// Port permitted by both policies.
pub const BOTH: u16 = 7_100;
/// Port denied by both policies.
pub const NEITHER: u16 = 7_200;
/// Port denied by both policies, but permitted by the first policy's rules with the second policy's address
/// sets.
pub const MIXED: u16 = 7_300;
/// Port denied by both policies, but permitted by the second policy's rules with the first policy's address
/// sets.
pub const MIXED_BACK: u16 = 7_301;
/// Port permitted only by the first policy.
pub const ONLY_FIRST: u16 = 7_400;

/// Returns the address sets of the first or second policy, and the applications common to both.
pub fn objects(first: bool, client: &str) -> String {
    let mut text = String::new();
    for (set, has_client) in [("mixed", !first), ("mixed-back", first)] {
        let member = if has_client { client } else { "192.0.2.1" };
        text += &format!(
            "\n[[address_set]]\nname = \"{set}\"\nprefixes = [\"198.51.100.0/24\", \"{member}/32\"]\n"
        );
    }
    for port in [BOTH, NEITHER, MIXED, MIXED_BACK, ONLY_FIRST] {
        for protocol in ["udp", "tcp"] {
            application(&mut text, &format!("{protocol}-{port}"), protocol, port);
        }
    }
    text
}

/// Returns the rules of the first or second policy.
pub fn rules(first: bool, client: &str, server: &str) -> String {
    let mut text = String::new();
    let if_first = |yes| if first == yes { "permit" } else { "deny" };
    let mut add = |name: &str, source: &str, application: String, action: &str| {
        rule(&mut text, name, [source, &format!("{server}/32"), &application], action);
    };
    add("mixed", "mixed", format!("udp-{MIXED}"), if_first(true));
    add("mixed-back", "mixed-back", format!("udp-{MIXED_BACK}"), if_first(false));
    add("only-first", "any", format!("udp-{ONLY_FIRST}"), if_first(true));
    // The rule's name and source differ between the policies, so a session must be matched to its new rule.
    let (which, source) =
        if first { ("first", "any".to_owned()) } else { ("second", format!("{client}/32")) };
    for protocol in ["udp", "tcp"] {
        add(&format!("{protocol}-{which}"), &source, format!("{protocol}-{BOTH}"), "permit");
    }
    text
}
