//! Decides where a public address is valid.

use super::PathSelector;
use crate::addr::Addr;
use crate::route::{NextHop, PortId, RouteKey};

impl PathSelector<'_> {
    /// Returns true if the flow may leave through `hop` with its public source address. An interface or
    /// virtual address must be on the hop's interface. It must also be in the gateway's subnet, if NAT has an
    /// address in that subnet.
    pub(super) fn is_source_valid_on_hop(&self, key: &RouteKey, source: Option<Addr>, hop: &NextHop) -> bool {
        let Some(source) = source.filter(|source| self.nat.is_tied_to_interface(*source)) else {
            return true;
        };
        let Some(port) = hop.port.filter(|port| self.is_address_on_port(*port, source)) else { return false };
        let Some(gateway) = hop.gateway else { return true };
        let is_in_gateway_subnet = |address: Addr| self.routes.shares_subnet(port, address, gateway);
        if is_in_gateway_subnet(source) {
            return true;
        }
        match self.routes.has_interface_address(port, source) {
            true => self.routes.interface_address_towards(key, port, gateway) == Some(source),
            false => !self
                .virtual_addresses_on(port)
                .any(|other| self.nat.is_tied_to_interface(other) && is_in_gateway_subnet(other)),
        }
    }

    /// Returns true if `address` was an interface or virtual address, and no interface has it now.
    pub(super) fn is_address_gone(&self, address: Addr) -> bool {
        self.nat.is_tied_to_interface(address)
            && !self.routes.ports().any(|port| self.is_address_on_port(port.id, address))
    }

    pub(super) fn is_address_on_port(&self, port: PortId, address: Addr) -> bool {
        self.routes.has_interface_address(port, address)
            || self.virtual_addresses_on(port).any(|other| other == address)
    }

    fn virtual_addresses_on(&self, port: PortId) -> impl Iterator<Item = Addr> {
        self.virtual_addresses
            .addresses
            .iter()
            .filter(move |entry| entry.port == port)
            .map(|entry| entry.address)
    }
}
