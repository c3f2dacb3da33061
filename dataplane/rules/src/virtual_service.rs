//! `[[virtual_service]]`: the ports of virtual addresses at which programs on the nodes answer.

use crate::addr::Tuple;
use crate::objects::ApplicationRef;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum number of [`ServiceEndpoint`]s in a policy. `SERVICES_MAX` in the BPF programs has the same value.
pub const SERVICE_ENDPOINTS_MAX: usize = 1_024;

/// A TCP or UDP port of a virtual address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ServiceEndpoint {
    pub address: IpAddr,
    pub protocol: u8,
    pub port: u16,
}

impl ServiceEndpoint {
    pub fn destination_of(flow: &Tuple) -> ServiceEndpoint {
        ServiceEndpoint { address: flow.dst.to_ip(), protocol: flow.protocol, port: flow.dst_port }
    }
}

/// What answers at one [`ServiceEndpoint`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VirtualService {
    pub name: Arc<str>,
    pub application: ApplicationRef,
    /// The `[[port]]` that has the virtual address.
    pub interface: Arc<str>,
    /// The port on which the program listens.
    pub local_port: u16,
}

pub type VirtualServices = BTreeMap<ServiceEndpoint, VirtualService>;
