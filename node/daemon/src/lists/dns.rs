//! A minimal DNS client for address lookups. The C library's resolver does not return TTLs.

use super::server_ranking::ServerRanking;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tidegate_util::lock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// Timeout per server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// TTL for the result that a name has no address.
const NEGATIVE_TTL_S: u32 = 30;
const DNS_PORT: u16 = 53;

/// The TTL of each record in an answer, with the record's address if it has one.
type AnswerRecords = Vec<(Option<IpAddr>, u32)>;

/// The result of a lookup in which at least one of the A and AAAA queries was answered.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct LookupResult {
    pub(super) addresses: Vec<IpAddr>,
    /// The smallest TTL of the records in the answers.
    pub(super) ttl_s: u32,
    /// The query that no server answered, if there is one.
    pub(super) failed_query: Option<FailedQuery>,
}

/// An A or AAAA query that failed at every server.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct FailedQuery {
    pub(super) is_ipv6: bool,
    pub(super) error: String,
}

impl LookupResult {
    /// Returns true if the query for the family of `address` failed, so the result says nothing about it.
    pub(super) fn is_in_failed_family(&self, address: IpAddr) -> bool {
        self.failed_query.as_ref().is_some_and(|query| query.is_ipv6 == address.is_ipv6())
    }
}

/// Looks up host names, and remembers which servers time out.
pub(super) struct DnsClient {
    query_timeout: Duration,
    ranking: Mutex<ServerRanking>,
}

impl Default for DnsClient {
    fn default() -> DnsClient {
        DnsClient { query_timeout: QUERY_TIMEOUT, ranking: Mutex::default() }
    }
}

impl DnsClient {
    /// Looks up the A and AAAA records of `host`. A query that fails is repeated at the next server. If
    /// `servers` is empty, uses those in `/etc/resolv.conf`.
    ///
    /// # Errors
    /// Fails if neither query was answered.
    pub(super) async fn resolve_host(&self, host: &str, servers: &[SocketAddr]) -> io::Result<LookupResult> {
        let configured: Vec<SocketAddr> =
            if servers.is_empty() { system_name_servers() } else { servers.to_vec() };
        let ordered: Vec<SocketAddr> = lock(&self.ranking).order_for_lookup(&configured, Instant::now());
        let no_server = || {
            io::Error::other(
                "/etc/resolv.conf lists no name server; add one, or set `dns` in the [[address_list]]",
            )
        };
        let mut v4: io::Result<AnswerRecords> = Err(no_server());
        let mut v6: io::Result<AnswerRecords> = Err(no_server());
        let mut timed_out: Vec<SocketAddr> = Vec::new();
        for server in ordered {
            let had_answer: bool = v4.is_ok() || v6.is_ok();
            (v4, v6) = tokio::join!(
                self.query_unless_answered(v4, server, host, TYPE::A),
                self.query_unless_answered(v6, server, host, TYPE::AAAA)
            );
            if is_timeout(&v4) && is_timeout(&v6) {
                timed_out.push(server);
            } else if !had_answer && (v4.is_ok() || v6.is_ok()) {
                lock(&self.ranking).record_answer(server, &timed_out, Instant::now());
            }
        }
        combine_answers(v4, v6)
    }

    /// Returns `previous` if it is an answer, and otherwise queries `server`.
    async fn query_unless_answered(
        &self,
        previous: io::Result<AnswerRecords>,
        server: SocketAddr,
        host: &str,
        record_type: TYPE,
    ) -> io::Result<AnswerRecords> {
        if previous.is_ok() {
            return previous;
        }
        tokio::time::timeout(self.query_timeout, send_query(server, host, record_type))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|error| io::Error::new(error.kind(), format!("{server}: {error}")))
    }
}

/// Returns true if the query timed out, or if neighbour discovery for the server did.
fn is_timeout(answer: &io::Result<AnswerRecords>) -> bool {
    answer
        .as_ref()
        .is_err_and(|it| matches!(it.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable))
}

fn combine_answers(v4: io::Result<AnswerRecords>, v6: io::Result<AnswerRecords>) -> io::Result<LookupResult> {
    let (records, failed_query): (AnswerRecords, Option<FailedQuery>) = match (v4, v6) {
        (Ok(v4), Ok(v6)) => ([v4, v6].concat(), None),
        (Ok(v4), Err(error)) => {
            (v4, Some(FailedQuery { is_ipv6: true, error: format!("the AAAA query failed at {error}") }))
        }
        (Err(error), Ok(v6)) => {
            (v6, Some(FailedQuery { is_ipv6: false, error: format!("the A query failed at {error}") }))
        }
        (Err(error), Err(_)) => return Err(error),
    };
    let addresses: Vec<IpAddr> = records.iter().filter_map(|(address, _)| *address).collect();
    let ttl_s: Option<u32> = records.iter().map(|(_, ttl_s)| *ttl_s).min().filter(|_| !addresses.is_empty());
    Ok(LookupResult { addresses, ttl_s: ttl_s.unwrap_or(NEGATIVE_TTL_S), failed_query })
}

fn system_name_servers() -> Vec<SocketAddr> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let server =
        |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse::<IpAddr>().ok();
    text.lines().filter_map(server).map(|ip| (ip, DNS_PORT).into()).collect()
}

/// Sends one query. The response that the name does not exist (NXDOMAIN) is an answer without records.
async fn send_query(server: SocketAddr, host: &str, record_type: TYPE) -> io::Result<AnswerRecords> {
    let mut query = Packet::new_query(rand::random());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(
        Name::new_unchecked(host),
        record_type.into(),
        CLASS::IN.into(),
        false,
    ));
    let query_bytes = query.build_bytes_vec().map_err(io::Error::other)?;
    let mut bytes = query_over_udp(server, &query_bytes).await?;
    // The TC flag is set, so the reply may be truncated anywhere. Retry over TCP before parsing.
    if bytes[2] & 0x02 != 0 {
        bytes = query_over_tcp(server, &query_bytes).await?;
    }
    let response = Packet::parse(&bytes).map_err(io::Error::other)?;
    if !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the DNS server returned {:?}", response.rcode())));
    }
    let address = |data: &RData<'_>| match data {
        RData::A(it) => Some(Ipv4Addr::from(it.address).into()),
        RData::AAAA(it) => Some(Ipv6Addr::from(it.address).into()),
        _ => None,
    };
    Ok(response.answers.iter().map(|record| (address(&record.rdata), record.ttl)).collect())
}

/// Sends the query and returns the first datagram with the same ID and question section.
async fn query_over_udp(server: SocketAddr, query_bytes: &[u8]) -> io::Result<Vec<u8>> {
    const HEADER_BYTES: usize = 12;
    let bind_address: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((bind_address, 0)).await?;
    socket.connect(server).await?;
    socket.send(query_bytes).await?;
    let mut bytes = [0; 4_096];
    loop {
        let length = socket.recv(&mut bytes).await?;
        let echoed_question = bytes[..length].get(HEADER_BYTES..query_bytes.len());
        if bytes[..2] == query_bytes[..2]
            && echoed_question.is_some_and(|it| it.eq_ignore_ascii_case(&query_bytes[HEADER_BYTES..]))
        {
            return Ok(bytes[..length].to_vec());
        }
    }
}

async fn query_over_tcp(server: SocketAddr, query_bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&(query_bytes.len() as u16).to_be_bytes(), query_bytes].concat()).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    const V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

    #[derive(Clone, Copy, Debug)]
    enum Reply {
        Address,
        ServFail,
        NxDomain,
        Silence,
    }

    /// Starts a DNS server on the loopback interface. Returns its address and its count of queries.
    async fn mock_server(a: Reply, aaaa: Reply) -> (SocketAddr, Arc<AtomicUsize>) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (address, queries) = (socket.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
        let counter = queries.clone();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                counter.fetch_add(1, Ordering::Relaxed);
                let mut response: Vec<u8> = query[..length].to_vec();
                let record_type: u8 = response[length - 3];
                let (reply, data) =
                    if record_type == 1 { (a, V4.octets().to_vec()) } else { (aaaa, V6.octets().to_vec()) };
                response[2] |= 0x80;
                match reply {
                    Reply::Address => {
                        response[7] = 1;
                        response.extend([0xc0, 12, 0, record_type, 0, 1, 0, 0, 0, 60, 0, data.len() as u8]);
                        response.extend(data);
                    }
                    Reply::ServFail => response[3] |= 2,
                    Reply::NxDomain => response[3] |= 3,
                    Reply::Silence => continue,
                }
                socket.send_to(&response, from).await.unwrap();
            }
        });
        (address, queries)
    }

    fn client() -> DnsClient {
        DnsClient { query_timeout: Duration::from_millis(500), ranking: Mutex::default() }
    }

    /// Fails if an error or a timeout of one query discards the answer to the other.
    #[tokio::test]
    async fn failed_query_keeps_the_other_answer() {
        for failure in [Reply::ServFail, Reply::Silence] {
            let (v4, v6) = (IpAddr::V4(V4), IpAddr::V6(V6));
            for (a, aaaa, found, missed) in
                [(Reply::Address, failure, v4, v6), (failure, Reply::Address, v6, v4)]
            {
                let (server, _) = mock_server(a, aaaa).await;
                let result = client().resolve_host("a.example", &[server]).await.unwrap();
                assert_eq!(result.addresses, [found], "{failure:?}");
                assert!(result.is_in_failed_family(missed) && !result.is_in_failed_family(found));
            }
        }
    }

    /// Fails if the failed query is not repeated at the next server, or if the answered query is.
    #[tokio::test]
    async fn next_server_gets_only_the_failed_query() {
        let (first, _) = mock_server(Reply::Address, Reply::ServFail).await;
        let (second, queries) = mock_server(Reply::Address, Reply::Address).await;
        let result = client().resolve_host("a.example", &[first, second]).await.unwrap();
        assert_eq!(
            result,
            LookupResult { addresses: vec![V4.into(), V6.into()], ttl_s: 60, failed_query: None }
        );
        assert_eq!(queries.load(Ordering::Relaxed), 1);
    }

    /// Fails if NXDOMAIN counts as a failure, or if two failed queries count as an empty answer.
    #[tokio::test]
    async fn nxdomain_is_an_answer_and_servfail_is_not() {
        let (server, _) = mock_server(Reply::NxDomain, Reply::NxDomain).await;
        let result = client().resolve_host("a.example", &[server]).await.unwrap();
        assert_eq!(result, LookupResult { addresses: Vec::new(), ttl_s: NEGATIVE_TTL_S, failed_query: None });
        let (server, _) = mock_server(Reply::ServFail, Reply::ServFail).await;
        let error = client().resolve_host("a.example", &[server]).await.unwrap_err();
        assert!(error.to_string().starts_with(&server.to_string()), "{error}");
    }

    /// Fails if every lookup waits for a dead first server.
    #[tokio::test]
    async fn lookups_stop_waiting_for_a_dead_server() {
        let (dead, queries) = mock_server(Reply::Silence, Reply::Silence).await;
        let (live, _) = mock_server(Reply::Address, Reply::Address).await;
        let client = client();
        for _ in 0..10 {
            assert_eq!(client.resolve_host("a.example", &[dead, live]).await.unwrap().addresses.len(), 2);
        }
        assert_eq!(queries.load(Ordering::Relaxed), 6);
    }
}
