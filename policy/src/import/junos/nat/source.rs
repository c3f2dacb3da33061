//! Converts source NAT rules to `[[source_nat]]` tables.

use super::super::super::ImportRefusal;
use super::super::super::draft::{DraftRule, DraftSourceNat};
use super::super::interfaces::Unit;
use super::super::prefixes::{others, range};
use super::super::tree::Id;
use super::flows::{Addresses, Flows};
use super::pools::{Pool, Pools};
use super::rules::NatRule;
use super::values::{self, size};
use super::{KEEP, NatWriter, TableOrder, Unsaid, guard, has_room};
use ipnet::{IpNet, Ipv4Net};
use std::net::Ipv4Addr;

const NO_IPV6: &str = "IPv6 addresses are not supported";
const UNTRANSLATED: &str = "The connections that the rule covered are forwarded untranslated";
const PERSISTENT: &str = "persistent-nat";

/// A source NAT rule and its translation, or the reason why the rule is skipped.
pub(super) type Leaving = (NatRule, Result<NewSource, Unsaid>);

/// The translated source address of a rule. `Own` leaves the address unchanged.
#[derive(Clone, Debug)]
pub(super) enum NewSource {
    Own,
    Interface,
    Pool(Pool),
}

impl<'w, 'a> NatWriter<'w, 'a, '_, '_> {
    /// Resolves the action of a source NAT rule.
    pub(super) fn source(&mut self, rule: NatRule) -> Leaving {
        let tree = self.tree;
        let source = rule.exact_action().and_then(|action| {
            let said = tree.said(action, &[]).map(|id| tree.word(id)).filter(|word| *word != PERSISTENT);
            match (tree.word(action), &said.collect::<Vec<_>>()[..]) {
                ("off", []) => Ok(NewSource::Own),
                _ if !rule.flows.has_ipv4() => Err(NO_IPV6.to_owned()),
                ("interface", []) => Ok(NewSource::Interface),
                ("pool", [name]) => self.pool(name, action).map(NewSource::Pool),
                (other, more) => {
                    Err(format!("`source-nat {}` is not supported", [&[other], more].concat().join(" ")))
                }
            }
        });
        (rule, source)
    }

    fn pool(&self, name: &str, action: Id) -> Result<Pool, Unsaid> {
        let tree = self.tree;
        let pool = tree
            .at(self.nat, &["source", "pool", name])
            .ok_or(format!("pool {name} is not defined in the file"))?;
        let words = tree.at(pool, &["address"]).map(|id| values::words(tree, id)).unwrap_or_default();
        let nets = values::addresses(&words).unwrap_or_default();
        match nets.last() {
            None => Err(format!("pool {name} has missing or invalid addresses")),
            Some(IpNet::V6(_)) => Err(NO_IPV6.to_owned()),
            Some(IpNet::V4(_)) => {
                let full_cone = tree.at(action, &[PERSISTENT, "permit", "any-remote-host"]).is_some();
                Ok(Pool { name: name.to_owned(), nets, full_cone })
            }
        }
    }

    pub(super) fn write_sources(&mut self, mut all: Vec<Leaving>) -> Result<(), ImportRefusal> {
        let mut pools = self.claim_pools(&mut all);
        let mut order = TableOrder::default();
        let count = |rule: &NatRule| rule.flows.from.len() * rule.flows.to.len();
        for (rule, source) in all {
            let tables = self.out.draft.source_nat.len() + count(&rule);
            let planned = source.and_then(|source| match source {
                NewSource::Own => has_room(tables).map(|()| (source, Vec::new())),
                _ => Ok((source, self.make_room(&mut order, &rule, tables, count)?)),
            });
            match planned {
                Ok((source, before)) => {
                    for lost in before {
                        self.source_tables(&mut order, &lost, &NewSource::Own, &mut pools)?;
                    }
                    self.source_tables(&mut order, &rule, &source, &mut pools)?;
                    self.tell_rest(&rule, &source, &pools);
                }
                Err(why) => {
                    self.left_out(&rule, &why, UNTRANSLATED);
                    order.lost.extend(rule.flows.has_ipv4().then(|| (rule.clone(), false)));
                }
            }
            self.shifted(&rule)?;
        }
        Ok(())
    }

    /// Registers all pools before any table is written, because a later rule may share the pool of an earlier
    /// rule. A rule whose pool is rejected is marked as skipped.
    fn claim_pools(&self, all: &mut [Leaving]) -> Pools {
        let mut pools = Pools::default();
        for (_, source) in all.iter_mut() {
            if let Ok(NewSource::Pool(pool)) = source
                && let Err(why) = pools.claim(pool)
            {
                *source = Err(why);
            }
        }
        for (rule, _) in all.iter().filter(|(_, source)| matches!(source, Ok(NewSource::Interface))) {
            for to in &rule.flows.to {
                self.pool_of_uplink(to, &pools).into_iter().for_each(|number| pools.share(number));
            }
        }
        pools
    }

    /// Returns the IPv4 egress interfaces of a zone.
    fn uplinks(&self, zone: &str) -> Vec<(&'w str, &'w Unit<'a>)> {
        let units = self.units;
        units.of_zone(zone).filter(|(_, unit)| !unit.lacks_ipv4 && unit.zone.is_some()).collect()
    }

    /// If the zone has exactly one IPv4 interface, returns the index of the pool that contains its primary
    /// address.
    fn pool_of_uplink(&self, zone: &str, pools: &Pools) -> Option<usize> {
        let [(_, unit)] = self.uplinks(zone)[..] else { return None };
        pools.holding(Ipv4Net::from(*unit.addresses.first()?).into())
    }

    fn source_tables(
        &mut self,
        order: &mut TableOrder,
        rule: &NatRule,
        new: &NewSource,
        pools: &mut Pools,
    ) -> Result<(), ImportRefusal> {
        if !rule.flows.has_ipv4() {
            return Ok(());
        }
        let source = self.table_side(&rule.flows.source)?;
        let destination = self.table_side(&rule.flows.destination)?;
        for to in &rule.flows.to {
            let address = match new {
                NewSource::Own => KEEP.to_owned(),
                NewSource::Interface => self.interface_address(rule, to, pools),
                NewSource::Pool(pool) => match pools.holding(pool.nets[0]) {
                    Some(number) => self.pool_address(number, pools),
                    None => KEEP.to_owned(),
                },
            };
            for from in &rule.flows.from {
                let table = DraftSourceNat {
                    name: order.names.name(&rule.name, |_| true),
                    from: self.out.zone(from),
                    to: self.out.zone(to),
                    source: source.clone(),
                    destination: destination.clone(),
                    address: address.clone(),
                };
                self.out.draft.source_nat.push(table);
            }
        }
        Ok(())
    }

    fn pool_address(&mut self, number: usize, pools: &mut Pools) -> String {
        self.answers.given_out(&pools.get(number).nets);
        pools.write(number, self.out.draft)
    }

    /// Returns the `address` value that corresponds to `source-nat interface` for a destination zone.
    fn interface_address(&mut self, rule: &NatRule, zone: &str, pools: &mut Pools) -> String {
        // A table with `address = "group"` never selects an address that belongs to a pool. If a pool
        // contains the interface's address, the table must therefore use that pool.
        if let Some(number) = self.pool_of_uplink(zone, pools) {
            let Pool { name, nets, .. } = pools.get(number);
            let said = format!(
                "the imported rule uses pool `{name}` instead of `source-nat interface`. That pool \
                 contains the outgoing interface's address"
            );
            if nets.iter().map(|net| size(*net)).sum::<usize>() > 1 {
                self.differs(rule, rule.id, &format!("{said}. Flows may get any address of the pool"));
            } else {
                self.remark(format!("Source NAT: {said}"));
            }
            return self.pool_address(number, pools);
        }
        let uplinks = self.uplinks(zone);
        if uplinks.iter().all(|(_, unit)| unit.addresses.is_empty()) {
            // No egress interface has a static address. A dynamic address, such as one from DHCP, cannot be a
            // virtual address.
            let said = "Source NAT: for outgoing zones without a static IP address, the imported rules \
                translate to `interface` (the outgoing interface's address). This works only on a standalone \
                node; a cluster rejects such rules";
            self.remark(said.to_owned());
            return "interface".to_owned();
        }
        for (name, unit) in uplinks {
            let why = match unit.addresses.first() {
                None => "has no static address",
                Some(address) => {
                    self.answers.shared(*address);
                    if pools.holding(Ipv4Net::from(*address).into()).is_none() {
                        continue;
                    }
                    "cannot use its own address, which belongs to a NAT pool"
                }
            };
            let what = format!(
                "interface {name} {why}. Outgoing connections there have no address to translate to, and \
                 will be dropped. Give the interface a virtual address in a [[group]]"
            );
            self.differs(rule, rule.id, &what);
        }
        "group".to_owned()
    }

    /// Reports the aspects of a rule that its tables do not reproduce: IPv6 and `persistent-nat` options.
    fn tell_rest(&mut self, rule: &NatRule, source: &NewSource, pools: &Pools) {
        let tree = self.tree;
        if matches!(source, NewSource::Own) {
            return;
        }
        if rule.flows.has_ipv6() && !self.out.books.ipv4_only {
            self.differs(rule, rule.id, &format!("{NO_IPV6}, so IPv6 flows are forwarded untranslated"));
        }
        let Some(persistent) = rule.action.as_ref().ok().and_then(|action| tree.at(*action, &[PERSISTENT]))
        else {
            return;
        };
        let number = if let NewSource::Pool(pool) = source { pools.holding(pool.nets[0]) } else { None };
        if !number.is_some_and(|number| pools.get(number).full_cone) {
            let what = "`persistent-nat` is not imported, so external hosts can no longer initiate flows to \
                a mapped port. You can set `full_cone` in the [[nat_pool]] instead, but that setting admits \
                any remote host and needs a pool that no other rule uses";
            return self.differs(rule, persistent, what);
        }
        for setting in tree.said(persistent, &[]) {
            match tree.word(setting) {
                "permit" => {}
                "inactivity-timeout" => {
                    self.out.judged.push((
                        setting,
                        "the `inactivity-timeout` of `persistent-nat` is ignored: Tidegate keeps a port \
                         mapping for as long as the host uses it"
                            .to_owned(),
                    ));
                }
                other => self.differs(
                    rule,
                    setting,
                    &format!(
                        "`persistent-nat` is imported as `full_cone`, but its `{other}` option is ignored"
                    ),
                ),
            }
        }
    }

    /// Handles `host-address-base`, with which Junos maps each host to the pool address at the same offset
    /// and drops hosts outside the range. Reports that the mapping is lost, and denies the hosts outside the
    /// range.
    fn shifted(&mut self, rule: &NatRule) -> Result<(), ImportRefusal> {
        let tree = self.tree;
        let Ok(action) = rule.action else { return Ok(()) };
        for name in tree.said(action, &[]).map(|id| tree.word(id)).filter(|_| tree.word(action) == "pool") {
            let Some(said) = tree.at(self.nat, &["source", "pool", name, "host-address-base"]) else {
                continue;
            };
            let what = "`host-address-base` is not supported. A host in the mapped range may get any \
                 address of the pool, and hosts outside the range are denied. For a one-to-one mapping, use \
                 [[static_nat]]";
            self.differs(rule, said, what);
            let count =
                self.pool(name, action).map_or(0, |pool| pool.nets.iter().map(|net| size(*net)).sum());
            let mut spared = hosts_from(&values::words(tree, said), count).unwrap_or_default();
            spared.extend(others(&rule.flows.source.nets));
            let source = Addresses::of(&others(&spared));
            if !source.nets.is_empty() {
                let like = DraftRule {
                    widened: true,
                    ..guard(
                        rule.kind,
                        "Junos drops traffic from hosts outside the NAT pool's `host-address-base` range, \
                         and this rule does the same",
                    )
                };
                let name = format!("nat-{}", rule.name);
                self.deny((&name, tree.line(said)), &Flows { source, ..rule.flows.clone() }, like)?;
            }
        }
        Ok(())
    }
}

/// Returns the prefixes that cover `count` consecutive addresses, starting at the address in `words`.
fn hosts_from(words: &[&str], count: usize) -> Option<Vec<IpNet>> {
    let first: Ipv4Addr = words.first()?.split('/').next()?.parse().ok()?;
    let last = first.to_bits().checked_add(u32::try_from(count.checked_sub(1)?).ok()?)?;
    range(&first.to_string(), &Ipv4Addr::from_bits(last).to_string())
}
