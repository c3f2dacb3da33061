//! Test helpers for address lists and blocks.

use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};

/// Timeout for attempts that should fail, because denied traffic gets no reply.
pub const DENIED_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the default policy, preceded by a rule that denies sources in the address list `bad`.
pub fn policy_with_list() -> String {
    let list = "[[address_list]]\nname = \"bad\"\ndns = \"10.81.2.10\"\n[[rule]]\nname = \"bad\"\nfrom = \"any\"\nto = \"any\"\n\
                source = \"bad\"\ndestination = \"any\"\napplication = \"any\"\naction = \"deny\"\n";
    format!("{list}{DEFAULT_POLICY}")
}

/// Returns the member's blocks, or none if the member does not respond.
pub fn list_blocks(member: LabMember<'_>) -> Vec<Value> {
    member.get("/v1/blocks").map_or(Vec::new(), |it| it["blocks"].as_array().unwrap().clone())
}

/// Returns the addresses that the member has for the first host name in `list`.
pub fn resolved_addresses(member: LabMember<'_>, list: &str) -> Vec<String> {
    let shown = member.get(&format!("/v1/lists?list={list}")).unwrap();
    let addresses = shown["lists"][0]["hosts"][0]["addresses"].as_array().into_iter().flatten();
    addresses.map(|address| address.as_str().unwrap().to_owned()).collect()
}
