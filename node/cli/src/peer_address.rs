//! Chooses the tunnel addresses of a new WireGuard peer.
//!
//! Rules identify a peer by its address. An address that is still referenced after its peer was removed is therefore not free:
//! the next peer would inherit the old one's rights.

use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::CommandFailure;
use tidegate_api::{AddressListsResponse, BlockList, ListQuery, request};
use tidegate_rules::WireGuardSettings;

/// Returns all prefixes blocked with `tidegate block` and all addresses in address lists, including lists
/// that the active policy does not declare.
pub(super) async fn fetch_blocked_and_listed_prefixes(
    client: &ControlClient,
) -> Result<Vec<IpNet>, CommandFailure> {
    let blocks: BlockList = client.get(request::Blocks).await?;
    let mut prefixes: Vec<IpNet> = blocks.blocks.iter().map(|block| block.prefix).collect();
    let overview: AddressListsResponse = client.query(request::Lists, &ListQuery { list: None }).await?;
    for name in overview.lists.into_iter().filter(|list| list.entry_count > 0).map(|list| list.name) {
        let response: AddressListsResponse =
            client.query(request::Lists, &ListQuery { list: Some(name) }).await?;
        for list in response.lists {
            prefixes.extend(list.prefixes);
            prefixes.extend(list.hosts.into_iter().flat_map(|host| host.addresses).map(IpNet::from));
        }
    }
    Ok(prefixes)
}

/// Returns one free address for each family that has a pool: the lowest in the first pool that is not full.
/// An address is free if no peer has it, and no prefix in `referenced` that is narrower than its pool
/// contains it. Fails if all pools of a family are full.
pub(super) fn allocate_addresses(
    settings: &WireGuardSettings,
    referenced: &[IpNet],
) -> Result<Vec<IpAddr>, CommandFailure> {
    let find_free = |pool: &IpNet| {
        let narrower = referenced
            .iter()
            .filter(|prefix| pool.contains(*prefix) && prefix.prefix_len() > pool.prefix_len());
        let mut used: Vec<IpNet> =
            settings.peers.iter().flat_map(|peer| &peer.allowed_ips).chain(narrower).copied().collect();
        used.sort_unstable();
        first_free_address(*pool, &used)
    };
    let allocate_for_family = |is_v6: bool| {
        let mut pools =
            settings.peer_address_pool.iter().filter(|pool| pool.addr().is_ipv6() == is_v6).peekable();
        let first_pool: IpNet = **pools.peek()?;
        let pool_full_error = || {
            CommandFailure::usage_error(format!(
                "the pool {first_pool} has no free address, so the peer was not added\n  help: add another \
                 prefix to `pool` in [wireguard], or free an address. Tidegate skips addresses that belong \
                 to a peer or appear in the policy. It also skips addresses that were added with `tidegate \
                 list` or `tidegate block`"
            ))
        };
        Some(pools.find_map(find_free).ok_or_else(pool_full_error))
    };
    [false, true].into_iter().filter_map(allocate_for_family).collect()
}

/// Returns the lowest address of `pool` outside `used`, which must be sorted. The pool's first and last addresses are not used.
fn first_free_address(pool: IpNet, used: &[IpNet]) -> Option<IpAddr> {
    let to_u128 = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let mut candidate = to_u128(pool.network()).checked_add(1)?;
    for prefix in used.iter().filter(|prefix| prefix.addr().is_ipv6() == pool.addr().is_ipv6()) {
        if (to_u128(prefix.network())..=to_u128(prefix.broadcast())).contains(&candidate) {
            candidate = to_u128(prefix.broadcast()).checked_add(1)?;
        }
    }
    (candidate < to_u128(pool.broadcast())).then(|| match pool {
        IpNet::V4(_) => Ipv4Addr::from_bits(candidate as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from_bits(candidate).into(),
    })
}
