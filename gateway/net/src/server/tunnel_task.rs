//! Server-side handling of an established tunnel.

use super::client::Client;
use crate::gatekeeper::Opening;
use crate::h3::H3Error;
use crate::h3::capsules::{CapsuleStream, write_capsules};
use crate::h3::fields::Fields;
use crate::h3::frames::{FrameReader, GREASED};
use crate::packets;
use crate::transport::SEND_WINDOW;
use crate::tunnel::GivenSeed;
use crate::tunnel::TunnelHandle;
use ipnet::IpNet;
use quinn::{Connection, SendStream};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidegate_gateway::capsule::{Address, Capsule, routes_to};
use tokio::sync::mpsc;

/// Maximum number of queued responses to ADDRESS_REQUEST capsules. Further requests go unanswered.
const REQUESTS_WAITING_MAX: usize = 4;

/// Serves a tunnel until it ends, and then drops its packet sink.
pub(super) async fn run(
    client: &Client,
    (tunnel, takes_seed): (TunnelHandle, bool),
    opening: Opening,
    send: SendStream,
    frames: FrameReader,
) -> Result<(), H3Error> {
    let begin = first_answer(&opening);
    let Opening { addresses, dpd, seed, mut inner, .. } = opening;
    let (requests, waiting) = mpsc::channel(REQUESTS_WAITING_MAX);
    let writer = Writer { client, tunnel: &tunnel, takes_seed, send, dpd };
    let writes = writer.run(begin, seed, waiting);
    tokio::pin!(writes);
    let mut capsules = CapsuleStream::new(frames);
    loop {
        tokio::select! {
            received = tunnel.link().receive(&mut *inner) => received?,
            capsule = capsules.next() => match capsule? {
                Some(Capsule::Datagram(payload)) => {
                    packets::take(&payload, &mut *inner);
                    inner.flush();
                }
                Some(Capsule::AddressRequest(asked)) => {
                    // The queue is full only if the client sends requests faster than it reads the responses.
                    let _ = requests.try_send(answer_request(&addresses, &asked));
                }
                // Ignore other capsules, such as routes that the client advertises.
                Some(_) => {}
                None => return Ok(()),
            },
            written = &mut writes => return written,
        }
        // Yield periodically, so that a continuous stream of packets cannot starve other tunnels.
        tokio::task::consume_budget().await;
    }
}

fn first_answer(opening: &Opening) -> Vec<u8> {
    let mut fields = Fields::default();
    fields.set(":status", "200");
    fields.set("capsule-protocol", "?1");
    fields.set("tidegate-dpd", opening.dpd.as_secs().max(1).to_string());
    if !opening.dns.is_empty() {
        fields.set("tidegate-dns", list(&opening.dns));
    }
    if !opening.search.is_empty() {
        fields.set("tidegate-search", list(&opening.search));
    }
    let mut out = Vec::new();
    fields.write(&mut out);
    let assigned = opening.addresses.iter().map(|prefix| Address { request: 0, prefix: *prefix });
    let capsules =
        [Capsule::AddressAssign(assigned.collect()), Capsule::RouteAdvertisement(routes_to(&opening.routes))];
    write_capsules(&mut out, &capsules);
    out
}

fn list(all: &[impl ToString]) -> String {
    all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Builds the response to an ADDRESS_REQUEST from the addresses already assigned to the client. If the client
/// has no address of a requested family, the response has the all-zero address, which signals a refusal (RFC
/// 9484 section 4.7.2).
fn answer_request(addresses: &[IpNet], asked: &[Address]) -> Vec<Address> {
    let is_v4 = |prefix: &IpNet| prefix.addr().is_ipv4();
    let answers = asked.iter().map(|asked| {
        let own = addresses.iter().find(|own| is_v4(own) == is_v4(&asked.prefix)).copied();
        let refused = || match is_v4(&asked.prefix) {
            true => IpAddr::V4(Ipv4Addr::UNSPECIFIED).into(),
            false => IpAddr::V6(Ipv6Addr::UNSPECIFIED).into(),
        };
        Address { request: asked.request, prefix: own.unwrap_or_else(refused) }
    });
    let unasked =
        addresses.iter().filter(|own| !asked.iter().any(|asked| is_v4(&asked.prefix) == is_v4(own)));
    answers.chain(unasked.map(|prefix| Address { request: 0, prefix: *prefix })).collect()
}

/// Writes the response and all later capsules to the request stream.
struct Writer<'a> {
    client: &'a Client,
    tunnel: &'a TunnelHandle,
    takes_seed: bool,
    send: SendStream,
    dpd: Duration,
}

impl Writer<'_> {
    async fn run(
        mut self,
        begin: Vec<u8>,
        seed: Option<GivenSeed>,
        mut requests: mpsc::Receiver<Vec<Address>>,
    ) -> Result<(), H3Error> {
        let mut seeds = self.tunnel.seeds();
        self.send.write_all(&begin).await?;
        acknowledged(&self.client.connection, &mut self.send).await?;
        if let Some(seed) = seed.filter(|_| self.takes_seed) {
            self.write_seed(seed).await?;
        }
        self.client.is_up.store(true, Ordering::Relaxed);
        self.client.shared.watch.add(self.client.connection.clone(), self.dpd).await;
        self.client.shared.gatekeeper.is_up(self.tunnel);
        loop {
            tokio::select! {
                // `changed` cannot fail: the sender is in the tunnel handle, which outlives this loop.
                _ = seeds.changed(), if self.takes_seed => {
                    let seed = *seeds.borrow_and_update();
                    if let Some(seed) = seed {
                        self.write_seed(seed).await?;
                    }
                }
                Some(addresses) = requests.recv() => self.write(Capsule::AddressAssign(addresses)).await?,
            }
        }
    }

    async fn write_seed(&mut self, GivenSeed { federation, seed }: GivenSeed) -> Result<(), H3Error> {
        self.write(Capsule::Seed { federation, seed }).await
    }

    async fn write(&mut self, capsule: Capsule) -> Result<(), H3Error> {
        let mut out = Vec::new();
        write_capsules(&mut out, &[capsule]);
        Ok(self.send.write_all(&out).await?)
    }
}

/// Waits until the client has acknowledged everything written so far.
///
/// quinn has no API for this. However, with a send window of one byte, a write completes only after all
/// earlier data has been acknowledged. The byte written here is part of a GREASE frame, which the client
/// ignores.
async fn acknowledged(connection: &Connection, send: &mut SendStream) -> Result<(), H3Error> {
    connection.set_send_window(1);
    let written = send.write_all(&GREASED[..1]).await;
    connection.set_send_window(SEND_WINDOW);
    written?;
    Ok(send.write_all(&GREASED[1..]).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_for_an_address_is_answered_also_with_a_refusal() {
        // Fails if one address family gets no response. A client that requests both would wait forever.
        let own: IpNet = "10.99.0.1/32".parse().unwrap();
        let asked = |request, prefix: &str| Address { request, prefix: prefix.parse().unwrap() };
        let answers = answer_request(&[own], &[asked(1, "0.0.0.0/32"), asked(2, "::/128")]);
        assert_eq!(answers, [Address { request: 1, prefix: own }, asked(2, "::/128")]);
        assert_eq!(
            answer_request(&[own], &[asked(7, "::/128")]),
            [asked(7, "::/128"), Address { request: 0, prefix: own }]
        );
    }
}
