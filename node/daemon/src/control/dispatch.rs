//! Routes API requests to typed handler functions, which do not need to know about paths or HTTP.

use super::unknown_fields::{FieldCheck, add_warning};
use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::node::Node;
use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Json, Router};
use futures::future::BoxFuture;
use serde::Serialize;
use std::marker::PhantomData;
use std::sync::Arc;
use tidegate_api::Operator;
use tidegate_api::request::{ApiRequest, CallableBy, JsonLines, RequestEncoding};
use tidegate_sync::cluster::PolicyLog;

/// Maximum size of a request body. A filter needs only a few hundred bytes.
const BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a request body that contains a policy or an address list.
const LARGE_BODY_BYTES_MAX: usize = 20 << 20;
// JSON escaping can double the size of a policy, and an IPv6 prefix takes up to 46 bytes.
const _: () = assert!(LARGE_BODY_BYTES_MAX > 2 * PolicyLog::POLICY_BYTES_MAX + BODY_BYTES_MAX);
const _: () = assert!(LARGE_BODY_BYTES_MAX > 46 * tidegate_api::LIST_PREFIXES_MAX + (1 << 20));

/// A handler for the endpoint `Q`. A handler takes the node, optionally followed by the request, or by the
/// operator and the request.
pub(super) trait RequestHandler<Q: ApiRequest, Args>: Clone + Send + Sync + 'static {
    fn handle(
        self,
        node: Arc<Node>,
        operator: Operator,
        request: Q::Request,
    ) -> impl Future<Output = ApiResult<Q::Response>> + Send;
}

impl<Q: ApiRequest, F, R> RequestHandler<Q, (Arc<Node>,)> for F
where
    F: Fn(Arc<Node>) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ApiResult<Q::Response>> + Send,
{
    fn handle(
        self,
        node: Arc<Node>,
        _: Operator,
        _: Q::Request,
    ) -> impl Future<Output = ApiResult<Q::Response>> + Send {
        self(node)
    }
}

impl<Q: ApiRequest, F, R> RequestHandler<Q, (Arc<Node>, Q::Request)> for F
where
    F: Fn(Arc<Node>, Q::Request) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ApiResult<Q::Response>> + Send,
{
    fn handle(
        self,
        node: Arc<Node>,
        _: Operator,
        request: Q::Request,
    ) -> impl Future<Output = ApiResult<Q::Response>> + Send {
        self(node, request)
    }
}

impl<Q: ApiRequest, F, R> RequestHandler<Q, (Arc<Node>, Operator, Q::Request)> for F
where
    F: Fn(Arc<Node>, Operator, Q::Request) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ApiResult<Q::Response>> + Send,
{
    fn handle(
        self,
        node: Arc<Node>,
        operator: Operator,
        request: Q::Request,
    ) -> impl Future<Output = ApiResult<Q::Response>> + Send {
        self(node, operator, request)
    }
}

/// A builder for the router that serves one kind of caller, `Caller`: operators or other cluster members.
pub(super) struct RouterBuilder<Caller> {
    router: Router<Arc<Node>>,
    caller: PhantomData<fn(Caller)>,
}

impl<Caller> RouterBuilder<Caller> {
    pub(super) fn new() -> RouterBuilder<Caller> {
        RouterBuilder { router: Router::new(), caller: PhantomData }
    }

    /// Registers a handler that returns a single JSON response.
    pub(super) fn route_json<Q, Args: 'static>(
        self,
        endpoint: Q,
        handler: impl RequestHandler<Q, Args>,
    ) -> Self
    where
        Q: CallableBy<Caller> + ApiRequest<Response: Serialize>,
    {
        self.add_route(endpoint, move |node, operator, request| {
            let handler = handler.clone();
            async move { handler.handle(node, operator, request).await.map(Json).into_response() }
        })
    }

    /// Registers a handler that streams its response line by line.
    pub(super) fn route_stream<Q, T, R>(
        self,
        endpoint: Q,
        handler: impl Fn(Arc<Node>, Q::Request) -> R + Clone + Send + Sync + 'static,
    ) -> Self
    where
        Q: CallableBy<Caller> + ApiRequest<Response = JsonLines<T>>,
        R: Future<Output = StreamResult> + Send + 'static,
    {
        self.route_stream_with_operator(endpoint, move |node, _, request| handler(node, request))
    }

    /// Like `route_stream`, but also passes the operator's identity to the handler.
    pub(super) fn route_stream_with_operator<Q, T, R>(
        self,
        endpoint: Q,
        handler: impl Fn(Arc<Node>, Operator, Q::Request) -> R + Clone + Send + Sync + 'static,
    ) -> Self
    where
        Q: CallableBy<Caller> + ApiRequest<Response = JsonLines<T>>,
        R: Future<Output = StreamResult> + Send + 'static,
    {
        self.add_route(endpoint, move |node, operator, request| {
            let response = handler(node, operator, request);
            async move { response.await.into_response() }
        })
    }

    fn add_route<Q: ApiRequest, R: Future<Output = Response> + Send + 'static>(
        self,
        _: Q,
        respond: impl Fn(Arc<Node>, Operator, Q::Request) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let responder: Responder = Arc::new(move |node, operator, uri, body| {
            let request: Q::Request = match Q::ENCODING {
                RequestEncoding::QueryString => Query::try_from_uri(uri).map_err(ParseError::Query)?.0,
                _ => serde_json::from_slice(body).map_err(ParseError::Body)?,
            };
            Ok(Box::pin(respond(node, operator, request)))
        });
        RouterBuilder { router: self.router.route(Q::PATH, method_router(Q::ENCODING, responder)), ..self }
    }

    pub(super) fn into_router(self) -> Router<Arc<Node>> {
        self.router
    }
}

/// Parses a request from its URI or its body, and starts the handler. The types are erased, so that axum's generic
/// code is compiled once and not for each endpoint.
type Responder = Arc<
    dyn Fn(Arc<Node>, Operator, &Uri, &[u8]) -> Result<BoxFuture<'static, Response>, ParseError>
        + Send
        + Sync,
>;

enum ParseError {
    Query(QueryRejection),
    Body(serde_json::Error),
}

fn method_router(encoding: RequestEncoding, responder: Responder) -> MethodRouter<Arc<Node>> {
    let (method, max_body_bytes) = match encoding {
        RequestEncoding::QueryString => (MethodFilter::GET, BODY_BYTES_MAX),
        RequestEncoding::JsonBody => (MethodFilter::POST, BODY_BYTES_MAX),
        RequestEncoding::LargeJsonBody => (MethodFilter::POST, LARGE_BODY_BYTES_MAX),
    };
    let fields = Arc::new(FieldCheck::default());
    let handler = async move |State(node): State<Arc<Node>>,
                              operator: Option<Extension<Operator>>,
                              uri: Uri,
                              body: Result<Bytes, BytesRejection>| {
        let body = match body {
            Ok(body) => body,
            Err(e) => {
                let message = format!("cannot read the request (the limit is {max_body_bytes} bytes): {e}");
                return ApiError::usage(message).with_status(e.status()).into_response();
            }
        };
        let warning = match operator.as_ref().map_or(Ok(None), |_| fields.check(encoding, &uri, &body)) {
            Ok(warning) => warning,
            Err(error) => return error.into_response(),
        };
        // Requests from members have no `Operator` extension. If the handler needs the operator's name, such as
        // for a drill, the request itself carries it.
        let operator = operator.map_or_else(|| Operator("another member".to_owned()), |it| it.0);
        // The body is optional if the request has no required parameters.
        let text = if body.is_empty() || &body[..] == b"null" { b"{}" } else { &body[..] };
        match responder(node, operator, &uri, text) {
            Ok(response) => match warning {
                Some(warning) => add_warning(response.await, warning).await,
                None => response.await,
            },
            Err(ParseError::Query(rejection)) => ApiError::usage(rejection.body_text()).into_response(),
            Err(ParseError::Body(e)) => {
                ApiError::usage(format!("cannot parse the request: {e}")).into_response()
            }
        }
    };
    on(method, handler).layer(DefaultBodyLimit::max(max_body_bytes))
}
