//! Converts destination NAT rules to `[[destination_nat]]` tables.

use super::super::super::ImportRefusal;
use super::super::super::draft::{DraftDestinationNat, DraftRule};
use super::super::interfaces::MAIN_INSTANCE;
use super::super::tree::Id;
use super::flows::Service;
use super::rules::NatRule;
use super::values::{self, Ports, port_text, short};
use super::{KEEP, NatWriter, TableOrder, Unsaid, guard, has_room};
use ipnet::IpNet;
use std::net::Ipv4Addr;
use tidegate_rules::addr::proto;

/// Maximum number of protocols, and of port ranges, in one `[[destination_nat]]` table.
const LIST_MAX: usize = 64;

/// A destination NAT rule and its target. `Ok(None)` leaves the destination unchanged, and `Err` gives the
/// reason why the rule is skipped.
pub(super) type Forward = (NatRule, Result<Option<Server>, Unsaid>);

/// The translated destination of a rule.
#[derive(Clone, Copy, Debug)]
pub(super) struct Server {
    pub(super) address: Ipv4Addr,
    pub(super) port: ServerPort,
}

/// Specifies how the destination port is translated.
#[derive(Clone, Copy, Debug)]
pub(super) enum ServerPort {
    Same,
    /// All ports map to this port.
    One(u16),
    /// The port range maps to a range of the same size that starts at this port.
    From(u16),
}

/// The protocols and ports that one `[[destination_nat]]` table matches, and its translated `port`.
type TablePorts = (Service, Option<u16>);

impl NatWriter<'_, '_, '_, '_> {
    /// Resolves the action of a destination NAT rule.
    pub(super) fn forward(&mut self, rule: NatRule) -> Forward {
        let server = rule.exact_action().and_then(|action| match self.tree.word(action) {
            "off" => Ok(None),
            "pool" => self.server(&rule, action).map(Some),
            other => Err(format!("`destination-nat {other}` is not supported")),
        });
        (rule, server)
    }

    fn server(&mut self, rule: &NatRule, action: Id) -> Result<Server, Unsaid> {
        let tree = self.tree;
        let name = values::words(tree, action).join(" ");
        let pool = tree.at(self.nat, &["destination", "pool", &name]);
        let pool = pool.ok_or(format!("pool `{name}` is not defined in the file"))?;
        let is_known = |id: &Id| ["address", "description", "routing-instance"].contains(&tree.word(*id));
        if let Some(other) = tree.said(pool, &[]).find(|id| !is_known(id)) {
            return Err(format!("the pool contains the unknown statement `{}`", tree.word(other)));
        }
        let mut words = tree.at(pool, &["address"]).map(|id| values::words(tree, id)).unwrap_or_default();
        let mut port = ServerPort::Same;
        if let Some(at) = words.iter().position(|word| *word == "port") {
            let number = words.get(at + 1).and_then(|word| word.parse().ok()).filter(|port| *port > 0);
            port = ServerPort::One(number.ok_or("its pool has an invalid port number")?);
            words.drain(at..at + 2);
        }
        let address = match values::addresses(&words).unwrap_or_default()[..] {
            [] => return Err("the pool has no valid address".to_owned()),
            [IpNet::V4(one)] if one.prefix_len() == 32 && rule.flows.has_ipv4() => one.addr(),
            [IpNet::V4(_), ..] if rule.flows.has_ipv4() => {
                return Err("pools with more than one server address are not supported".to_owned());
            }
            _ => return Err("IPv6 addresses are not supported".to_owned()),
        };
        self.tell_instance(rule, pool);
        Ok(Server { address, port })
    }

    /// Reports that a non-default `routing-instance` under `within`, a pool or a static NAT action, is
    /// ignored.
    pub(super) fn tell_instance(&mut self, rule: &NatRule, within: Id) {
        let tree = self.tree;
        if let Some(said) = tree.at(within, &["routing-instance"])
            && values::words(tree, said) != [MAIN_INSTANCE]
        {
            self.differs(
                rule,
                said,
                "`routing-instance` is ignored, because a node has only one routing table",
            );
        }
    }

    pub(super) fn write_forwards(&mut self, all: impl Iterator<Item = Forward>) -> Result<(), ImportRefusal> {
        let mut order = TableOrder::default();
        let count = |rule: &NatRule, ports: &[TablePorts]| rule.flows.from.len() * ports.len();
        for (rule, server) in all {
            let planned = server.and_then(|server| {
                let ports = match server.map_or(ServerPort::Same, |server| server.port) {
                    ServerPort::Same => same_ports(&rule),
                    ServerPort::One(port) => other_ports(&rule, port, true)?,
                    ServerPort::From(port) => other_ports(&rule, port, false)?,
                };
                let tables = self.out.draft.destination_nat.len() + count(&rule, &ports);
                let before = match server {
                    Some(_) => {
                        self.make_room(&mut order, &rule, tables, |lost| count(lost, &same_ports(lost)))?
                    }
                    None => has_room(tables).map(|()| Vec::new())?,
                };
                Ok((server, ports, before))
            });
            match planned {
                Ok((server, ports, before)) => {
                    for lost in before {
                        self.destination_tables(&mut order, &lost, None, &same_ports(&lost))?;
                    }
                    self.destination_tables(&mut order, &rule, server, &ports)?;
                }
                Err(why) => {
                    self.lose_forward(&rule, &why)?;
                    order.lost.extend(rule.flows.has_ipv4().then_some((rule, false)));
                }
            }
        }
        Ok(())
    }

    /// Reports a skipped destination NAT rule, and denies its flows if necessary. Flows to the firewall's own
    /// addresses are not forwarded anyway. Other flows would reach their original destination, which Junos
    /// prevented by translating them.
    fn lose_forward(&mut self, rule: &NatRule, why: &str) -> Result<(), ImportRefusal> {
        let is_own = rule.flows.destination.nets.iter().all(|net| self.answers.is_own(*net));
        let like = DraftRule {
            widened: true,
            ..guard(rule.kind, "a Junos NAT rule could not be imported, so its traffic is denied here")
        };
        let name = format!("nat-{}", rule.name);
        let is_denied = !is_own && self.deny((&name, self.tree.line(rule.id)), &rule.flows, like)?;
        let so = if is_denied {
            "To be safe, the imported policy denies the connections that the rule covered"
        } else {
            "Tidegate will not translate the connections that the rule covered"
        };
        self.left_out(rule, why, so);
        Ok(())
    }

    fn destination_tables(
        &mut self,
        order: &mut TableOrder,
        rule: &NatRule,
        server: Option<Server>,
        ports: &[TablePorts],
    ) -> Result<(), ImportRefusal> {
        if !rule.flows.has_ipv4() {
            return Ok(());
        }
        let source = self.table_side(&rule.flows.source)?;
        let destination = rule.flows.destination.v4();
        for from in &rule.flows.from {
            for (Service { protocols, ports }, port) in ports {
                let table = DraftDestinationNat {
                    name: order.names.name(&rule.name, |_| true),
                    from: self.out.zone(from),
                    source: source.clone(),
                    destination: destination.iter().map(|net| short((*net).into())).collect(),
                    protocol: protocols.iter().copied().map(protocol_text).collect(),
                    destination_port: ports.iter().copied().map(port_text).collect(),
                    address: server.map_or(KEEP.to_owned(), |server| server.address.to_string()),
                    port: *port,
                };
                self.out.draft.destination_nat.push(table);
            }
        }
        if server.is_some() {
            self.answers.named_by(&rule.flows.from, &rule.flows.destination.nets);
        }
        Ok(())
    }
}

/// Returns the protocols and ports of each `[[destination_nat]]` table for a rule that does not translate
/// ports. Long lists are split over several tables.
fn same_ports(rule: &NatRule) -> Vec<TablePorts> {
    fn lists<T: Clone>(all: &[T]) -> Vec<Vec<T>> {
        if all.is_empty() { vec![Vec::new()] } else { all.chunks(LIST_MAX).map(<[T]>::to_vec).collect() }
    }
    let any = [Service { protocols: Vec::new(), ports: Vec::new() }];
    let mut tables = Vec::new();
    for service in if rule.flows.services.is_empty() { &any[..] } else { &rule.flows.services } {
        for protocols in lists(&service.protocols) {
            let table = |ports| (Service { protocols: protocols.clone(), ports }, None);
            tables.extend(lists(&service.ports).into_iter().map(table));
        }
    }
    tables
}

/// Returns the protocols and ports of each `[[destination_nat]]` table for a rule that translates ports. A
/// table can only shift a port range, so a many-to-one mapping needs one table for each port.
fn other_ports(rule: &NatRule, port: u16, all_to_one: bool) -> Result<Vec<TablePorts>, Unsaid> {
    let services = &rule.flows.services;
    if services.is_empty() || services.iter().any(|service| service.ports.is_empty()) {
        return Err("mapping all ports to a single port is not supported".to_owned());
    }
    let mut tables = Vec::new();
    for Service { protocols, ports } in services {
        let each: Vec<Ports> = match all_to_one {
            true => {
                ports.iter().flat_map(|(a, b)| *a..=*b).map(|one| (one, one)).take(LIST_MAX + 1).collect()
            }
            false => ports.clone(),
        };
        if each.len() > LIST_MAX {
            return Err(format!("mapping more than {LIST_MAX} ports to a single port is not supported"));
        }
        let table = |ports| (Service { protocols: protocols.clone(), ports: vec![ports] }, Some(port));
        tables.extend(each.into_iter().map(table));
    }
    Ok(tables)
}

fn protocol_text(protocol: u8) -> String {
    match protocol {
        proto::TCP => "tcp".to_owned(),
        proto::UDP => "udp".to_owned(),
        proto::ICMP => "icmp".to_owned(),
        other => other.to_string(),
    }
}
