//! `host-inbound-traffic`, what zones may reach of the firewall itself, as `services` of zones.

use super::super::draft::Draft;
use super::super::report::{Effect, ImportReport};
use super::tree::{Id, WordTree};
use std::collections::{BTreeMap, BTreeSet};

const BLOCK: &str = "host-inbound-traffic";
const NO_SSH: &str = "No zone lets SSH in, as in the source: under this policy you reach a node only by an interface that is no port, or by its \
                      console";

/// System services and protocols, and what they are called here. Empty: it is always let in here.
const NAMES: [(&str, &str); 24] = [
    ("bfd", "bfd"),
    ("bgp", "bgp"),
    ("bootp", ""),
    ("dhcp", ""),
    ("dhcpv6", ""),
    ("dns", "dns"),
    ("ftp", "ftp"),
    ("http", "http"),
    ("https", "https"),
    ("igmp", ""),
    ("ike", "ike"),
    ("ndp", ""),
    ("ntp", "ntp"),
    ("ospf", "ospf"),
    ("ospf3", "ospf"),
    ("pim", "pim"),
    ("ping", "ping"),
    ("router-discovery", ""),
    ("snmp", "snmp"),
    ("ssh", "ssh"),
    ("telnet", "telnet"),
    ("tftp", "tftp"),
    ("traceroute", "traceroute"),
    ("vrrp", "vrrp"),
];
/// Those of [`NAMES`] that `all` means among protocols; among system services it means the others.
const PROTOCOLS: [&str; 9] =
    ["bfd", "bgp", "igmp", "ndp", "ospf", "ospf3", "pim", "router-discovery", "vrrp"];

/// Writes the services of all zones, by what each is called here. Nothing, if the source says nothing of them. The answer says
/// what was taken, and why the rest was not.
pub(super) fn write(
    tree: &WordTree<'_>,
    top: Id,
    zones: &BTreeMap<String, String>,
    draft: &mut Draft,
    report: &mut ImportReport,
) -> Vec<(Id, String)> {
    let all: Vec<Id> = tree.below(top, &["security", "zones", "security-zone"]).collect();
    let interfaces = |zone: Id| tree.below(zone, &["interfaces"]);
    let blocks =
        |zone: Id| std::iter::once(zone).chain(interfaces(zone)).filter_map(|at| tree.at(at, &[BLOCK]));
    if all.iter().all(|zone| blocks(*zone).next().is_none()) {
        return Vec::new();
    }
    draft.zone.iter_mut().for_each(|zone| zone.services = Some(Vec::new()));
    let mut judged = Vec::new();
    for zone in all {
        blocks(zone).for_each(|block| judge(tree, block, &mut judged));
        let own = tree.at(zone, &[BLOCK]);
        // That of an interface counts in place of its zone's. Here a zone is one: what all its interfaces let in.
        let lets_in = |block: Option<Id>| block.map_or(BTreeSet::new(), |block| services(tree, block));
        let each =
            || interfaces(zone).map(|interface| (interface, lets_in(tree.at(interface, &[BLOCK]).or(own))));
        let common = each().map(|(_, its)| its).reduce(|a, b| &a & &b).unwrap_or_else(|| lets_in(own));
        for (interface, its) in each().filter(|(_, its)| *its != common) {
            let lost = its.difference(&common).copied().collect::<Vec<_>>().join(", ");
            let said = format!(
                "services that {} lets in, and other interfaces of zone {} do not: {lost}",
                tree.word(interface),
                tree.word(zone)
            );
            let block = tree.at(interface, &[BLOCK]).or(own).unwrap_or(interface);
            report.finding(tree.line(block), &said, Effect::Missing, None);
        }
        let name = zones.get(tree.word(zone));
        if let Some(written) = draft.zone.iter_mut().find(|written| Some(&written.name) == name) {
            written.services = Some(common.into_iter().map(str::to_owned).collect());
        }
    }
    let has_ssh = |services: &Vec<String>| services.iter().any(|service| service == "ssh");
    if !draft.zone.iter().filter_map(|zone| zone.services.as_ref()).any(has_ssh) {
        report.remarks.insert(0, NO_SSH.to_owned());
    }
    judged
}

/// What a block lets in, as it is called here.
fn services(tree: &WordTree<'_>, block: Id) -> BTreeSet<&'static str> {
    let (mut found, mut except) = (BTreeSet::new(), BTreeSet::new());
    for kind in
        tree.children(block).filter(|kind| ["system-services", "protocols"].contains(&tree.word(*kind)))
    {
        for service in tree.children(kind) {
            let word = tree.word(service);
            let are_protocols = tree.word(kind) == "protocols";
            let is_meant = |name: &str| match word {
                "all" | "any-service" => PROTOCOLS.contains(&name) == are_protocols,
                word => word == name,
            };
            let is_except = tree.at(service, &["except"]).is_some();
            let names = NAMES.iter().filter(|(name, here)| is_meant(name) && !here.is_empty());
            if is_except { &mut except } else { &mut found }.extend(names.map(|(_, here)| *here));
        }
    }
    &found - &except
}

fn judge(tree: &WordTree<'_>, block: Id, judged: &mut Vec<(Id, String)>) {
    judged.push((block, String::new()));
    for service in tree.children(block).flat_map(|kind| tree.children(kind)) {
        let word = tree.word(service);
        if !["all", "any-service"].contains(&word) && !NAMES.iter().any(|(name, _)| *name == word) {
            let reason = format!("no service is called `{word}` here: an [[application]] can be one");
            judged.push((service, reason));
        }
    }
}
