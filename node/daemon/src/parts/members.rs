//! From daemon to daemon: asking other members.
//!
//! What a member gets is about the sessions that the asked node owns, so the answers of all members add up.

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

/// How long a member may take to begin its answer to a question that costs it nothing.
pub(crate) const SOON: Duration = Duration::from_secs(3);
/// How long it may take for one that makes it walk its table.
pub(crate) const WALK_MAX: Duration = Duration::from_secs(20);
/// The same for a node that is not there, as far as this one knows.
const GONE: Duration = Duration::from_millis(200);
/// Longest answer that is read whole.
const ANSWER_MAX: usize = 64 << 20;
/// Longest line of a streamed answer.
const LINE_MAX: usize = 1 << 20;

/// Another full member.
#[derive(Clone, Debug)]
pub(crate) struct OtherMember {
    pub(crate) id: u16,
    pub(crate) name: String,
    is_there: bool,
}

/// Why a member has no answer.
pub(crate) enum NoMemberAnswer {
    /// It says that there is no such thing.
    NotFound,
    /// It did not answer, or not with anything of use.
    Silent(String),
}

impl NoMemberAnswer {
    /// Why, where every member should know the question.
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

    /// Whether it is there, as far as heartbeats tell.
    pub(crate) fn is_there(&self) -> bool {
        self.is_there
    }

    /// To be asked with patience, also if heartbeats do not tell of it yet.
    pub(crate) fn patiently(self) -> OtherMember {
        OtherMember { is_there: true, ..self }
    }

    /// Its answer to a question.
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

    /// Its answer to a question line by line, as it comes. It must begin soon.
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

/// What members have answered to one question.
pub(crate) struct MemberAnswers<'a, T> {
    pub(crate) given: Vec<(&'a OtherMember, T)>,
    pub(crate) silent: Vec<UnansweredNode>,
}

/// Asks all of them at once.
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

/// Whether there are others whose sessions count too.
pub(crate) fn is_clustered(core: &NodeCore) -> bool {
    core.membership.cluster().is_some_and(|c| c.state().borrow().members.contains_key(&c.id()))
}

/// All other full members.
pub(crate) fn others(core: &NodeCore, replication: &Replication) -> Vec<OtherMember> {
    others_that(core, replication, |role| role == Role::Node)
}

/// All other members, witnesses too.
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
                // Heartbeats do not tell.
                _ => m.role == Role::Node || peers.iter().any(|peer| peer.id == *id && peer.connected),
            };
            Some(OtherMember { id: number, name: m.name.clone(), is_there })
        })
        .collect()
}

/// A streamed answer's lines, from here or from another node.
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

    /// The next line with its newline; `None` at the end.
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
