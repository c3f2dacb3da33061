//! NAT64 sessions share ports, policy changes and replication with all others.

use super::*;

// Fails if two hosts get one port, or if a socket shows different ports to two servers (RFC 6146 section 3.5.1).
#[test]
fn ports_are_shared_with_source_nat() {
    let mut site = site_with(&format!("{NAT64}{GROUP_NAT}"));
    let native = site.open(Lan, outbound(V4, proto::UDP, 4000));
    let translated = site.open(Lan, to_remote(proto::UDP, 4000));
    assert_eq!(translated.received, Tuple { src_port: translated.received.src_port, ..native.received });
    assert_ne!(translated.received.src_port, 4000);
    let to_other_server = Tuple { dst: ip("64:ff9b::203.0.113.10"), ..translated.sent };
    assert_eq!(site.open(Lan, to_other_server).received.src_port, translated.received.src_port);
    // This client's address ends in the same 32 bits.
    let other_client =
        Tuple { src: ip("fd81:2::1:0:0:10"), dst: ip("64:ff9b::203.0.113.11"), ..translated.sent };
    assert_eq!(site.start(Lan, other_client).received.src_port, 4000);
    [native, translated].iter().for_each(|flow| site.assert_forwards(flow));
}

// Fails if source NAT or prefix translation applies instead of the first matching entry.
#[test]
fn first_matching_entry_gives_the_address() {
    let pool = "[[nat_pool]]\nname = 'v6'\naddresses = '198.18.6.1'\n\
                [[nat64]]\nname = 'host'\nfrom = 'inside'\nsource = 'fd81:2::11'\naddress = 'v6'\n";
    for (address, public) in [("group", PUBLIC_A[V4]), ("interface", "192.0.2.2")] {
        let entry = NAT64.replace("name = \"lan\"", &format!("name = 'lan'\naddress = '{address}'"));
        let mut site = site_with(&format!("{pool}{entry}{POOL_NAT}{PREFIX_NAT}"));
        let flows =
            [HOST[V6], network::OTHER_HOST_V6].map(|it| Tuple { src: ip(it), ..to_remote(proto::TCP, 4000) });
        assert_eq!(flows.map(|it| site.open(Lan, it).received.src), [public, "198.18.6.1"].map(ip));
    }
}

// Fails if clients cannot reach the site's own server at the public address that DNS64 gives them.
#[test]
fn destination_nat_follows_the_prefix() {
    let tables =
        format!("{}{PORT_FORWARD}", NAT64.replace("name = \"lan\"", "name = 'lan'\naddress = 'interface'"));
    let mut site = site_with(&tables);
    let any = "source = 'any'\ndestination = 'any'";
    set_rules(
        &mut site,
        &(rule("permit", &format!("{any}\ntranslated = true")) + &rule("deny", any)),
        &tables,
    );
    let flow = site.open(Lan, Tuple { dst: ip("64:ff9b::192.0.2.1"), ..to_remote(proto::TCP, 4000) });
    assert_eq!((flow.to, flow.received.src, flow.received.dst), (Lan, ip("10.2.0.1"), ip(HOST[V4])));
    set_rules(&mut site, "", &tables);
    site.assert_forwards(&flow);
    let not_forwarded = Tuple { dst_port: 444, protocol: proto::UDP, ..flow.sent };
    assert_eq!(site.try_start(Lan, not_forwarded), Err(DropReason::Nat64Refused));
}

// Fails if any policy change ends the sessions, or if they outlive their entry.
#[test]
fn sessions_last_as_long_as_their_entry() {
    let other_entry = |keys: &str| NAT64.replace("name = \"lan\"", &format!("name = 'lan'\n{keys}"));
    for (tables, remaining) in [
        (format!("{NAT64}{POOL_NAT}"), 2),
        (other_entry("to = 'outside'"), 2),
        (other_entry("to = 'backup'"), 0),
        (other_entry("prefix = 'fd81:64::/96'"), 0),
        (GROUP_NAT.to_owned(), 0),
        (NO_NAT.to_owned(), 0),
    ] {
        let mut site = site_with(NAT64);
        let flows = [proto::TCP, proto::UDP].map(|it| site.open(Lan, to_remote(it, 4000)));
        set_rules(&mut site, "", &tables);
        site.wait_ms(2_000);
        assert_eq!(site.active().sessions().len(), remaining, "{tables}");
        flows.iter().take(remaining).for_each(|flow| site.assert_forwards(flow));
    }
}

#[test]
fn sessions_survive_a_switchover_and_a_restart() {
    let mut site = Site::pair(TwoZones, NAT64);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flows = [proto::TCP, proto::UDP].map(|it| site.open(Lan, to_remote(it, 4000)));
    let (_, request) = site.send(Lan, frames::echo(&ping_to(EMBEDDED_REMOTE))).unwrap();
    site.switch_over_to(2);
    let lab = site.active();
    let (saved, _) = lab.engine.shard_state.replica_reader().export_sessions(0, u32::MAX, |_| true, lab.now);
    let mut restarted = site_with(NAT64);
    let lab = restarted.active();
    assert!(saved.iter().all(|record| lab.engine.shard_state.restore_session(record, lab.now)));
    for site in [&mut site, &mut restarted] {
        flows.iter().for_each(|flow| site.assert_forwards(flow));
        let (_, reply) = site.send(ProviderA, frames::echo(&request.tuple.reversed())).unwrap();
        assert_eq!(reply.tuple, ping_to(EMBEDDED_REMOTE).reversed());
    }
}

// Fails if a server's limit does not count the flows that reach it through the prefix.
#[test]
fn limit_counts_the_ipv4_server() {
    let mut site = site_with(NAT64);
    let limited = rule("permit", "source = 'any'\ndestination = 'any'\nlimit = 'two'");
    set_rules(
        &mut site,
        &limited,
        &format!("{NAT64}[[limit]]\nname = 'two'\nsessions_per_destination = 2\n"),
    );
    site.open(Lan, outbound(V4, proto::TCP, 4000));
    site.open(Lan, to_remote(proto::TCP, 4001));
    assert_eq!(site.try_start(Lan, to_remote(proto::TCP, 4002)), Err(DropReason::DestinationLimit));
}

// Fails if the FTP helper, which knows one family, opens a pinhole.
#[test]
fn ftp_helper_stays_off() {
    let mut site = site_with(NAT64);
    let control = site.open(Lan, Tuple { dst_port: 21, ..to_remote(proto::TCP, 4000) });
    site.send(Lan, frames::transport(&control.sent, ACK | PSH, (1001, 5001), "EPSV\r\n")).unwrap();
    let reply =
        frames::transport(&control.received.reversed(), ACK | PSH, (5001, 1007), "229 OK (|||5000|)\r\n");
    site.send(ProviderA, reply).unwrap();
    let data = Tuple { dst_port: 5000, ..to_remote(proto::TCP, 4001) };
    assert_eq!(site.try_start(Lan, data), Err(DropReason::PolicyDefault));
}
