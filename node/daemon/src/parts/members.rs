//! Sends requests to the daemons of other members.
//!
//! Each member answers only for the sessions that it owns, so the responses of all members add up without
//! duplicates.

use crate::parts::core::NodeCore;
use crate::parts::replicate::Replication;
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::time::Duration;
use tidegate_api::question::{AskedBy, Lines, Members, Question, asked};
use tidegate_api::{ErrorBody, UnansweredNode};
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync_net::cluster::{NodeReply, NodeRequest};
use tokio::sync::mpsc;

/// Timeout for a member to start responding to a cheap request.
pub(crate) const SOON: Duration = Duration::from_secs(3);
/// Timeout for a request that makes the member scan its session table.
pub(crate) const WALK_MAX: Duration = Duration::from_secs(20);
/// Time that a member that is believed to be down gets to start responding, in place of the request's own
/// timeout.
const GONE: Duration = Duration::from_millis(200);
/// Maximum size in bytes of a response that is not streamed.
const ANSWER_MAX: usize = 64 << 20;
/// Maximum size in bytes of one line of a streamed response.
const LINE_MAX: usize = 1 << 20;

/// Another cluster member to which requests can be sent.
#[derive(Clone, Debug)]
pub(crate) struct OtherMember {
    pub(crate) id: u16,
    pub(crate) name: String,
    is_there: bool,
}

/// The reason why a request to a member failed.
pub(crate) enum NoMemberAnswer {
    /// The member returned status 404.
    NotFound,
    /// The member did not respond, or returned an error or an invalid response.
    Silent(String),
}

impl NoMemberAnswer {
    /// Returns the error message, for a request that every member is expected to support.
    pub(crate) fn why(self) -> String {
        match self {
            NoMemberAnswer::Silent(why) => why,
            NoMemberAnswer::NotFound => {
                "that node does not support this request, and may be running a different release".to_owned()
            }
        }
    }
}

impl OtherMember {
    pub(crate) fn unanswered(&self, why: impl Into<String>) -> UnansweredNode {
        UnansweredNode { node: self.name.clone(), node_id: self.id, why: why.into() }
    }

    /// Returns true if the member is believed to be alive.
    pub(crate) fn is_there(&self) -> bool {
        self.is_there
    }

    /// Treats the member as alive, so that it gets the full timeout even before its heartbeats arrive.
    pub(crate) fn patiently(self) -> OtherMember {
        OtherMember { is_there: true, ..self }
    }

    /// Sends a request and returns the parsed response, which must be complete `within` the given time. A
    /// member that is believed to be down must start responding within `GONE`.
    pub(crate) async fn ask<Q>(
        &self,
        core: &NodeCore,
        question: Q,
        request: &Q::Request,
        within: Duration,
    ) -> Result<Q::Answer, NoMemberAnswer>
    where
        Q: AskedBy<Members> + Question<Answer: DeserializeOwned>,
    {
        let read = async {
            let reply = self.send(core, question, request, within).await?;
            let bytes = reply.all(ANSWER_MAX).await.map_err(NoMemberAnswer::Silent)?;
            serde_json::from_slice(&bytes)
                .map_err(|e| NoMemberAnswer::Silent(format!("cannot parse the member's reply: {e}")))
        };
        let late = || NoMemberAnswer::Silent(format!("no answer within {} ms", within.as_millis()));
        tokio::time::timeout(within, read).await.unwrap_or_else(|_| Err(late()))
    }

    /// Sends a request and returns the response as a stream of lines. The response must start within `SOON`,
    /// or within `GONE` if the member is believed to be down.
    pub(crate) async fn follow<Q, T>(
        &self,
        core: &NodeCore,
        question: Q,
        request: &Q::Request,
    ) -> Result<AnswerLines, NoMemberAnswer>
    where
        Q: AskedBy<Members> + Question<Answer = Lines<T>>,
    {
        self.send(core, question, request, SOON).await.map(AnswerLines::there)
    }

    async fn send<Q: Question>(
        &self,
        core: &NodeCore,
        question: Q,
        request: &Q::Request,
        within: Duration,
    ) -> Result<NodeReply, NoMemberAnswer> {
        let Some(cluster) = core.membership.cluster() else {
            return Err(NoMemberAnswer::Silent(format!(
                "the local node {} is no longer in a cluster",
                core.name()
            )));
        };
        let (path, body) = asked(question, request).map_err(|e| NoMemberAnswer::Silent(e.to_string()))?;
        let request = NodeRequest { path, body, by: format!("an operator at {}", core.name()) };
        let within = if self.is_there { within } else { GONE };
        let reply = cluster.ask_node(NodeId(self.id.into()), &request, within).await;
        let reply = reply.map_err(NoMemberAnswer::Silent)?;
        if (200..300).contains(&reply.status) {
            return Ok(reply);
        }
        let status = reply.status;
        let text = reply.all(LINE_MAX).await.map_err(NoMemberAnswer::Silent)?;
        let text = match serde_json::from_slice::<ErrorBody>(&text) {
            Ok(error) => error.message,
            Err(_) => String::from_utf8_lossy(&text).into_owned(),
        };
        Err(if status == 404 { NoMemberAnswer::NotFound } else { NoMemberAnswer::Silent(text) })
    }
}

/// The members' responses to one request.
pub(crate) struct MemberAnswers<'a, T> {
    pub(crate) given: Vec<(&'a OtherMember, T)>,
    pub(crate) silent: Vec<UnansweredNode>,
}

/// Sends a request to all `members` concurrently.
pub(crate) async fn ask_each<'a, Q>(
    core: &NodeCore,
    members: &'a [OtherMember],
    question: Q,
    request: &Q::Request,
    within: Duration,
) -> MemberAnswers<'a, Q::Answer>
where
    Q: AskedBy<Members> + Question<Answer: DeserializeOwned>,
{
    let asked = members.iter().map(|member| member.ask(core, question, request, within));
    let mut answers = MemberAnswers { given: Vec::new(), silent: Vec::new() };
    for (member, answer) in members.iter().zip(join_all(asked).await) {
        match answer {
            Ok(answer) => answers.given.push((member, answer)),
            Err(why) => answers.silent.push(member.unanswered(why.why())),
        }
    }
    answers
}

/// Returns true if this node is a current member of a cluster, so that other nodes' sessions count too.
pub(crate) fn is_clustered(core: &NodeCore) -> bool {
    core.membership.cluster().is_some_and(|c| c.state().borrow().members.contains_key(&c.id()))
}

/// Returns all other forwarding nodes.
pub(crate) fn others(core: &NodeCore, replication: &Replication) -> Vec<OtherMember> {
    others_that(core, replication, |role| role == Role::Node)
}

/// Returns all other members, including witnesses.
pub(crate) fn all_others(core: &NodeCore, replication: &Replication) -> Vec<OtherMember> {
    others_that(core, replication, |_| true)
}

fn others_that(core: &NodeCore, replication: &Replication, are: impl Fn(Role) -> bool) -> Vec<OtherMember> {
    let Some(cluster) = core.membership.cluster() else { return Vec::new() };
    let state = cluster.state().borrow().clone();
    let (view, peers) = (replication.view(), cluster.health().peers);
    let others = state.members.iter().filter(|(id, m)| are(m.role) && **id != cluster.id());
    others
        .filter_map(|(id, m)| {
            let number = u16::try_from(id.0).ok()?;
            let is_there = match &view {
                Some(view) if m.role == Role::Node => view.alive().iter().any(|b| b.node == number),
                // The member is a witness, or replication has not started, so there is no heartbeat state.
                // Assume that a forwarding node is alive, and that a witness is alive if it is connected.
                _ => m.role == Role::Node || peers.iter().any(|peer| peer.id == *id && peer.connected),
            };
            Some(OtherMember { id: number, name: m.name.clone(), is_there })
        })
        .collect()
}

/// The lines of a streamed response from this node or another.
pub(crate) struct AnswerLines {
    from: AnswerFrom,
    buffer: BytesMut,
}

enum AnswerFrom {
    Here(mpsc::Receiver<Result<Bytes, Infallible>>),
    There(NodeReply),
}

impl AnswerLines {
    pub(crate) fn here(receiver: mpsc::Receiver<Result<Bytes, Infallible>>) -> AnswerLines {
        AnswerLines { from: AnswerFrom::Here(receiver), buffer: BytesMut::new() }
    }

    fn there(reply: NodeReply) -> AnswerLines {
        AnswerLines { from: AnswerFrom::There(reply), buffer: BytesMut::new() }
    }

    /// Returns the next line, including its newline, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                return Ok(Some(self.buffer.split_to(end + 1).freeze()));
            }
            if self.buffer.len() > LINE_MAX {
                return Err("the node's reply was too large".to_owned());
            }
            let part = match &mut self.from {
                AnswerFrom::Here(receiver) => receiver.recv().await.map(|Ok(bytes)| bytes),
                AnswerFrom::There(reply) => reply.next().await?,
            };
            match part {
                Some(bytes) => self.buffer.extend_from_slice(&bytes),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err("the node's reply broke off before it was complete".to_owned()),
            }
        }
    }
}
