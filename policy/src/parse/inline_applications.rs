//! Declares the applications that rules and services name directly, such as `"tcp/8080"`.

use crate::fields::array_elements_or_single_value;
use crate::location::quote_for_message;
use crate::parse::objects::{APPLICATIONS_MAX, IndexByName};
use crate::reader::{SpannedValue, TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use tidegate_rules::addr::proto;
use tidegate_rules::{Alg, Application, ApplicationTerm, PortRange};

/// Adds an application for each such name, so that it resolves like any other. No declared name has a slash.
pub(crate) fn declare(
    root: &TomlSection<'_>,
    applications: &mut Vec<Application>,
    index: &mut IndexByName,
    r: &mut DiagnosticCollector<'_>,
) {
    let values_of = |table, key| {
        let tables = root.get(table).into_iter().flat_map(array_elements_or_single_value);
        tables.filter_map(move |it| field(it, key)).flat_map(array_elements_or_single_value)
    };
    let services = values_of("zone", "services").map(|it| field(it, "service").unwrap_or(it));
    for value in
        values_of("rule", "application").chain(services).chain(values_of("virtual_service", "application"))
    {
        let Some(name) = value.get_ref().as_str().filter(|it| it.contains('/') && !index.contains_key(*it))
        else {
            continue;
        };
        let (at, term) = (start_offset(value), parse_term(name));
        if applications.len() >= APPLICATIONS_MAX {
            return r.error(
                at,
                format!("the policy has more than {APPLICATIONS_MAX} applications"),
                "merge adjacent ports into ranges".to_owned(),
            );
        }
        if term.is_none() {
            let help =
                "write tcp, udp or sctp with a port or a range, such as \"tcp/8080\" or \"udp/5000-5010\"";
            r.error(at, format!("{} is not a protocol and a port", quote_for_message(name)), help.to_owned());
        }
        index.insert(name.into(), applications.len() as u32);
        applications.push(Application {
            name: name.into(),
            terms: term.into_iter().collect(),
            inactivity_timeout: None,
            alg: Alg::default(),
            text_offset: at,
        });
    }
}

fn field<'t>(table: SpannedValue<'t>, key: &str) -> Option<SpannedValue<'t>> {
    table.get_ref().as_table()?.get(key)
}

fn parse_term(name: &str) -> Option<ApplicationTerm> {
    let (protocol, ports) = name.split_once('/')?;
    let protocols = [("tcp", proto::TCP), ("udp", proto::UDP), ("sctp", proto::SCTP)];
    let (_, protocol) = protocols.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(protocol))?;
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let port = |text: &str| text.parse::<u16>().ok().filter(|port| port.to_string() == text);
    let destination_ports = PortRange { first: port(first)?, last: port(last)? };
    (destination_ports.first <= destination_ports.last).then_some(ApplicationTerm {
        protocol,
        source_ports: PortRange::ALL,
        destination_ports,
    })
}

#[cfg(test)]
mod tests {
    use crate::check;

    const RULE: &str = "[[rule]]\nname = 'r'\nfrom = 'any'\nto = 'any'\nsource = 'any'\ndestination = 'any'\naction = 'permit'\n";

    #[test]
    fn direct_ports_and_lists_become_terms() {
        for text in [
            format!("{RULE}application = ['tcp/8080', 'tcp/90-99']"),
            "zone = [{ name = 'a', services = ['tcp/8080', { service = 'tcp/90-99', source = 'any' }] }]"
                .to_owned(),
            "application = [{ name = 'a', protocol = 'tcp', destination_port = [8080, '90-99'] }]".to_owned(),
        ] {
            let file = check(&text, "p").parsed_policy.unwrap();
            let terms = file.applications.iter().flat_map(|it| &it.terms);
            assert_eq!(
                terms.map(|it| format!("{} {}", it.protocol, it.destination_ports)).collect::<Vec<_>>(),
                ["6 8080", "6 90-99"]
            );
        }
    }

    #[test]
    fn a_malformed_port_gives_one_error() {
        for name in ["tcp/", "tcp/65536", "tcp/9-1", "icmp/8", "80/tcp", "tcp/80,443"] {
            let errors = check(&format!("{RULE}application = '{name}'"), "p").errors;
            assert!(
                matches!(&errors[..], [only] if only.message.contains("not a protocol and a port")),
                "{errors:?}"
            );
        }
    }
}
