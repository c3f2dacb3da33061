//! Routes API requests to typed handler functions, which do not need to know about paths or HTTP.

use super::error::{Answer, ApiError, StreamAnswer};
use crate::node::Node;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest, Query, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use axum::{Json, Router};
use serde::Serialize;
use std::marker::PhantomData;
use std::sync::Arc;
use tidegate_api::Operator;
use tidegate_api::question::{AskedBy, Lines, Question, Sent};
use tidegate_sync::cluster::PolicyLog;

/// Maximum size of a request body. A filter needs only a few hundred bytes.
const BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a request body that contains a policy. JSON escaping can double the size of the text.
const POLICY_BYTES_MAX: usize = 2 * PolicyLog::LONGEST + BODY_BYTES_MAX;

/// A handler for the endpoint `Q`. A handler takes the node, optionally followed by the request, or by the
/// operator and the request.
pub(super) trait Answers<Q: Question, Takes>: Clone + Send + Sync + 'static {
    fn answer(
        self,
        node: Arc<Node>,
        by: Operator,
        request: Q::Request,
    ) -> impl Future<Output = Answer<Q::Answer>> + Send;
}

impl<Q: Question, F, R> Answers<Q, (Arc<Node>,)> for F
where
    F: Fn(Arc<Node>) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Answer<Q::Answer>> + Send,
{
    fn answer(
        self,
        node: Arc<Node>,
        _: Operator,
        _: Q::Request,
    ) -> impl Future<Output = Answer<Q::Answer>> + Send {
        self(node)
    }
}

impl<Q: Question, F, R> Answers<Q, (Arc<Node>, Q::Request)> for F
where
    F: Fn(Arc<Node>, Q::Request) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Answer<Q::Answer>> + Send,
{
    fn answer(
        self,
        node: Arc<Node>,
        _: Operator,
        request: Q::Request,
    ) -> impl Future<Output = Answer<Q::Answer>> + Send {
        self(node, request)
    }
}

impl<Q: Question, F, R> Answers<Q, (Arc<Node>, Operator, Q::Request)> for F
where
    F: Fn(Arc<Node>, Operator, Q::Request) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Answer<Q::Answer>> + Send,
{
    fn answer(
        self,
        node: Arc<Node>,
        by: Operator,
        request: Q::Request,
    ) -> impl Future<Output = Answer<Q::Answer>> + Send {
        self(node, by, request)
    }
}

/// A builder for the router that serves one kind of caller, `Who`: operators or other cluster members.
pub(super) struct Dispatch<Who> {
    router: Router<Arc<Node>>,
    who: PhantomData<fn(Who)>,
}

impl<Who> Dispatch<Who> {
    pub(super) fn new() -> Dispatch<Who> {
        Dispatch { router: Router::new(), who: PhantomData }
    }

    /// Registers a handler that returns a single JSON response.
    pub(super) fn answer<Q, Takes>(self, question: Q, answer: impl Answers<Q, Takes>) -> Self
    where
        Q: AskedBy<Who> + Question<Answer: Serialize>,
    {
        self.respond(question, move |node, by, request| {
            let answer = answer.clone();
            async move { answer.answer(node, by, request).await.map(Json).into_response() }
        })
    }

    /// Registers a handler that streams its response line by line.
    pub(super) fn stream<Q, T, R>(
        self,
        question: Q,
        answer: impl Fn(Arc<Node>, Q::Request) -> R + Clone + Send + Sync + 'static,
    ) -> Self
    where
        Q: AskedBy<Who> + Question<Answer = Lines<T>>,
        R: Future<Output = StreamAnswer> + Send,
    {
        self.stream_for(question, move |node, _, request| answer(node, request))
    }

    /// Like `stream`, but also passes the operator's identity to the handler.
    pub(super) fn stream_for<Q, T, R>(
        self,
        question: Q,
        answer: impl Fn(Arc<Node>, Operator, Q::Request) -> R + Clone + Send + Sync + 'static,
    ) -> Self
    where
        Q: AskedBy<Who> + Question<Answer = Lines<T>>,
        R: Future<Output = StreamAnswer> + Send,
    {
        self.respond(question, move |node, by, request| {
            let answer = answer(node, by, request);
            async move { answer.await.into_response() }
        })
    }

    fn respond<Q: Question, R: Future<Output = Response> + Send>(
        self,
        _: Q,
        respond: impl Fn(Arc<Node>, Operator, Q::Request) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let (method, longest) = match Q::SENT {
            Sent::InQuery => (MethodFilter::GET, BODY_BYTES_MAX),
            Sent::InBody => (MethodFilter::POST, BODY_BYTES_MAX),
            Sent::WithPolicy => (MethodFilter::POST, POLICY_BYTES_MAX),
        };
        let handler = async move |State(node): State<Arc<Node>>, request: Request| {
            // Requests from members have no `Operator` extension. If the handler needs the operator's name,
            // such as for a drill, the request itself carries it.
            let by = request.extensions().get::<Operator>().cloned();
            let by = by.unwrap_or_else(|| Operator("another member".to_owned()));
            match read::<Q>(request).await {
                Ok(request) => respond(node, by, request).await,
                Err(refused) => refused,
            }
        };
        let route = on(method, handler).layer(DefaultBodyLimit::max(longest));
        Dispatch { router: self.router.route(Q::PATH, route), ..self }
    }

    pub(super) fn into_router(self) -> Router<Arc<Node>> {
        self.router
    }
}

async fn read<Q: Question>(request: Request) -> Result<Q::Request, Response> {
    if Q::SENT == Sent::InQuery {
        let query = Query::<Q::Request>::try_from_uri(request.uri());
        return query.map(|Query(request)| request).map_err(IntoResponse::into_response);
    }
    let body = Bytes::from_request(request, &()).await.map_err(IntoResponse::into_response)?;
    // The body is optional if the request has no required parameters.
    let text = if body.is_empty() || &body[..] == b"null" { b"{}" } else { &body[..] };
    serde_json::from_slice(text)
        .map_err(|e| ApiError::usage(format!("cannot parse the request: {e}")).into_response())
}
