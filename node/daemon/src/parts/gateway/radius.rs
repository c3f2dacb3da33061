//! Authenticates users who are not in the policy against RADIUS servers (B2).
//!
//! The first server to answer decides. A server that did not answer is tried last for a while, so that few
//! logins wait for it.
//!
//! A server may wait for the user to approve a push notification. A request therefore outlives the client's
//! attempt, and the next attempt receives its result. A new request would trigger another push.

use super::secret::read_private;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tidegate_api::lock;
use tidegate_gateway::login::Grant;
use tidegate_gateway::radius::{Answer, Candidate, PACKET_MAX, answer, request};
use tidegate_rules::{GatewaySettings, RadiusServer};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Time for which an unresponsive server is tried last.
const DEAD_FOR: Duration = Duration::from_secs(60);
/// Maximum wait for a server's reply, long enough for a user to approve a push notification.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// Maximum wait for a RADIUS result within one login attempt. It is shorter than the timeout for establishing
/// a tunnel.
const ATTEMPT_MAX: Duration = Duration::from_secs(25);
/// Time for which a RADIUS result is kept for the client's next login attempt.
const ANSWER_KEPT: Duration = Duration::from_secs(10);
/// Maximum number of users with a pending request. Further clients are asked to retry.
const QUESTIONS_MAX: usize = 1_024;
/// Maximum size of the shared secret file.
const SECRET_BYTES_MAX: u64 = 4_096;

/// The result of a RADIUS request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The user is accepted as a member of the named group.
    Accepted(String, Grant),
    /// The user is rejected. The reason is for the log.
    Rejected(String),
    /// No server could decide at this time.
    Unknown(String),
}

/// A pending or recently answered request for one user.
#[derive(Clone)]
struct Question {
    /// Hash of the client's source address and password, so that an approval admits only the client that
    /// triggered the push notification.
    asker: [u8; 32],
    /// The result. The channel closes when the result expires.
    verdict: watch::Receiver<Option<Verdict>>,
}

/// Tracks unresponsive servers and pending requests.
#[derive(Default)]
pub(super) struct RadiusServers {
    silent: Mutex<BTreeMap<SocketAddr, Instant>>,
    /// Requests by user name.
    questions: Mutex<BTreeMap<String, Question>>,
}

/// Reads the shared secret from a file that only the daemon may read. The secret is the first line, without
/// its terminator.
pub(super) fn read_secret(file: Option<&Path>) -> Result<Vec<u8>, String> {
    let file = file.ok_or(
        "the policy has a [[radius]] section, but this node has no RADIUS shared secret; set `radius_secret` \
         under [gateway] in node.toml to the path of the secret file",
    )?;
    let unusable = |why: String| format!("cannot use the RADIUS secret file {}: {why}", file.display());
    let text = read_private(file, SECRET_BYTES_MAX).map_err(unusable)?;
    let secret = text.split(|byte| matches!(byte, b'\n' | b'\r')).next().unwrap_or_default();
    match secret.is_empty() {
        true => Err(unusable("the first line is empty".to_owned())),
        false => Ok(secret.to_vec()),
    }
}

impl RadiusServers {
    /// Authenticates a user. At most one request per user is pending at a time.
    pub(super) async fn ask(
        self: &Arc<Self>,
        settings: &Arc<GatewaySettings>,
        secret: &[u8],
        who: Candidate<'_>,
    ) -> Verdict {
        let asker = Sha256::new().chain_update(who.source).chain_update([0]).chain_update(who.password);
        let asker = asker.finalize().into();
        let wait = async {
            loop {
                let Some(mut question) = self.question(settings, secret, who, asker) else {
                    return Verdict::Unknown(format!("{QUESTIONS_MAX} RADIUS requests are already pending"));
                };
                let verdict = question.verdict.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
                if let Some(verdict) = verdict.filter(|_| question.asker == asker) {
                    let mut questions = lock(&self.questions);
                    if questions.get(who.user).is_some_and(|it| it.verdict.same_channel(&question.verdict)) {
                        questions.remove(who.user);
                    }
                    return verdict;
                }
            }
        };
        let late = |_| Verdict::Unknown(format!("no reply within {} s", ATTEMPT_MAX.as_secs()));
        timeout(ATTEMPT_MAX, wait).await.unwrap_or_else(late)
    }

    /// Returns the user's request if it is pending or was answered for this client, and otherwise starts a
    /// new one. Returns `None` if there are too many requests.
    fn question(
        self: &Arc<Self>,
        settings: &Arc<GatewaySettings>,
        secret: &[u8],
        who: Candidate<'_>,
        asker: [u8; 32],
    ) -> Option<Question> {
        let mut questions = lock(&self.questions);
        questions.retain(|_, it| it.verdict.has_changed().is_ok());
        match questions.get(who.user) {
            Some(it) if it.asker == asker || it.verdict.borrow().is_none() => return Some(it.clone()),
            None if questions.len() >= QUESTIONS_MAX => return None,
            _ => {}
        }
        let (sender, verdict) = watch::channel(None);
        let question = Question { asker, verdict };
        questions.insert(who.user.to_owned(), question.clone());
        let (servers, settings, secret) = (self.clone(), settings.clone(), secret.to_vec());
        let [user, password, source, gateway] =
            [who.user, who.password, who.source, who.gateway].map(str::to_owned);
        tokio::spawn(async move {
            let who = Candidate { user: &user, password: &password, source: &source, gateway: &gateway };
            sender.send_replace(Some(servers.ask_all(&settings, &secret, who).await));
            // Keep the result until a client takes it or it expires.
            let _ = timeout(ANSWER_KEPT, sender.closed()).await;
        });
        Some(question)
    }

    /// Tries the servers in turn, and still accepts late replies from the earlier ones.
    async fn ask_all(&self, settings: &GatewaySettings, secret: &[u8], who: Candidate<'_>) -> Verdict {
        let mut servers: Vec<&RadiusServer> = settings.radius.iter().collect();
        servers.sort_by_key(|server| self.is_silent(server.address));
        let (mut asked, mut why) = (FuturesUnordered::new(), Vec::new());
        let mut servers = servers.into_iter();
        loop {
            let next = servers.next();
            asked.extend(next.map(|server| async move { (server, self.ask_one(server, secret, who).await) }));
            let turn = next.map(|server| Duration::from_secs((server.timeout_s * server.tries).into()));
            tokio::select! {
                ended = asked.next() => match ended {
                    Some((server, Ok(answer))) => return judge(settings, server, answer),
                    Some((server, Err(reason))) => why.push(format!("{}: {reason}", server.address)),
                    None => return Verdict::Unknown(why.join("; ")),
                },
                () = sleep(turn.unwrap_or_default()), if turn.is_some() => {}
            }
        }
    }

    fn is_silent(&self, server: SocketAddr) -> bool {
        lock(&self.silent).get(&server).is_some_and(|at| at.elapsed() < DEAD_FOR)
    }

    async fn ask_one(
        &self,
        server: &RadiusServer,
        secret: &[u8],
        who: Candidate<'_>,
    ) -> Result<Answer, String> {
        let asked = request(who, secret, rand::random(), rand::random());
        // The name or password is too long for any server.
        let Some(asked) = asked else { return Ok(Answer::Rejected) };
        let socket = open(server.address).await.map_err(|e| e.to_string())?;
        let (mut why, pause) = (None, Duration::from_secs(server.timeout_s.into()));
        for number in 1..=ANSWER_MAX.as_secs() as u32 / server.timeout_s {
            match timeout(pause, exchange(&socket, secret, &asked, &mut why)).await {
                Ok(Ok(answer)) => {
                    lock(&self.silent).remove(&server.address);
                    return Ok(answer);
                }
                Ok(Err(error)) => why = Some(error.to_string()),
                Err(_) => {}
            }
            lock(&self.silent).insert(server.address, Instant::now());
            // After the configured tries, continue only if the server has been completely silent, because it
            // may be waiting for the user's approval.
            if number >= server.tries && why.is_some() {
                break;
            }
        }
        Err(why.unwrap_or_else(|| "no reply".to_owned()))
    }
}

async fn open(server: SocketAddr) -> io::Result<UdpSocket> {
    let own: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((own, 0)).await?;
    socket.connect(server).await?;
    Ok(socket)
}

/// Sends a request and waits for a valid reply. A retransmission is the same packet from the same port, so
/// the server treats it as a duplicate (RFC 2865 section 2.5) and a late reply remains valid.
async fn exchange(
    socket: &UdpSocket,
    secret: &[u8],
    asked: &[u8],
    why: &mut Option<String>,
) -> io::Result<Answer> {
    socket.send(asked).await?;
    let mut packet = vec![0; PACKET_MAX];
    loop {
        let length = socket.recv(&mut packet).await?;
        match answer(&packet[..length], asked, secret) {
            Ok(answer) => return Ok(answer),
            // The packet may be spoofed, so keep waiting for the real reply.
            Err(doubt) => *why = Some(doubt.to_string()),
        }
    }
}

fn judge(settings: &GatewaySettings, server: &RadiusServer, answer: Answer) -> Verdict {
    let why = match answer {
        Answer::Rejected => format!(
            "either the RADIUS server {} rejected the login, or the user name or password was too long to \
             send",
            server.address
        ),
        Answer::Challenge => format!(
            "the RADIUS server {} sent an Access-Challenge, but Tidegate does not support challenges",
            server.address
        ),
        Answer::OtherService(number) => {
            format!(
                "the RADIUS server {} returned Service-Type {number}, which does not permit a tunnel; \
                 configure the server to return Framed-User or no Service-Type",
                server.address
            )
        }
        Answer::Accepted(names, grant) => {
            let named = names.iter().find_map(|name| settings.auth_group(name));
            let own = || settings.auth_groups.get(usize::from(server.group?));
            match named.or_else(own) {
                Some(group) => return Verdict::Accepted(group.name.to_string(), grant),
                None => format!(
                    "the RADIUS server {} accepted the login, but its Class and Filter-Id attributes name \
                     no known [[auth_group]] (received {names:?}). To use a default group, set `group` in \
                     the server's [[radius]] section",
                    server.address
                ),
            }
        }
    };
    Verdict::Rejected(why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_rules::GroupId;

    /// Fails if a retry triggers a second push notification, whether it comes from the same client or from
    /// another one with the user's password.
    #[tokio::test]
    async fn a_user_is_asked_about_once_however_often_the_client_tries() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let radius =
            vec![RadiusServer { address: server.local_addr().unwrap(), group: None, timeout_s: 1, tries: 2 }];
        let settings = Arc::new(GatewaySettings {
            group: GroupId(1),
            port: 443,
            inside: "inside".into(),
            certificate: "".into(),
            auth_groups: Vec::new(),
            users: Vec::new(),
            radius,
        });
        let servers = Arc::<RadiusServers>::default();
        let ann = Candidate { user: "ann", password: "sesame", source: "192.0.2.7", gateway: "tidegate" };
        let mut questions = std::collections::BTreeSet::new();
        // Each attempt is abandoned as soon as the server receives a packet, either a new request or a
        // retransmission.
        for who in [ann, ann, Candidate { source: "192.0.2.8", ..ann }] {
            let mut packet = [0; PACKET_MAX];
            tokio::select! {
                verdict = servers.ask(&settings, b"secret", who) => panic!("nobody has answered: {verdict:?}"),
                heard = server.recv(&mut packet) => questions.insert(packet[..heard.unwrap()].to_vec()),
            };
        }
        assert_eq!(questions.len(), 1);
    }
}
