//! Keeps an operator's request from succeeding silently while a part of it is ignored.

use crate::commands::error::{ApiError, ApiResult};
use axum::body::{Body, to_bytes};
use axum::extract::Query;
use axum::http::{Uri, header};
use axum::response::Response;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use tidegate_api::openapi::fields_if_lenient;
use tidegate_api::request::RequestEncoding;

/// Ignoring one of these fields would do the opposite of what the request says.
const REFUSED_FIELDS: [&str; 5] = ["dry_run", "preview", "node", "for", "duration"];
const NAMES_IN_WARNING_MAX: usize = 16;

/// The check for one endpoint.
#[derive(Default)]
pub(super) struct FieldCheck {
    known: OnceLock<Option<Vec<String>>>,
}

impl FieldCheck {
    /// Refuses the request, or returns a warning, if it has fields that its parser would ignore.
    pub(super) fn check(
        &self,
        encoding: RequestEncoding,
        uri: &Uri,
        body: &[u8],
    ) -> ApiResult<Option<String>> {
        type Fields = BTreeMap<String, IgnoredAny>;
        let in_query = Query::<Fields>::try_from_uri(uri).map(|query| query.0).unwrap_or_default();
        let in_body = || serde_json::from_slice::<Fields>(body).unwrap_or_default();
        let known = self.known.get_or_init(|| fields_if_lenient(uri.path(), encoding));
        let (parsed, misplaced, place) = match encoding {
            RequestEncoding::QueryString => (in_query, in_body(), "query string"),
            _ => (known.as_ref().map(|_| in_body()).unwrap_or_default(), in_query, "JSON body"),
        };
        let unknown = parsed.keys().filter(|name| known.as_ref().is_some_and(|known| !known.contains(name)));
        let ignored = unknown.chain(misplaced.keys());
        if let Some(name) = ignored.clone().find(|name| REFUSED_FIELDS.contains(&name.as_str())) {
            let help = match known.as_deref() {
                Some([]) => "it takes no fields".to_owned(),
                Some(known) => format!("it takes these fields in the {place}: {}", known.join(", ")),
                None => format!("it takes its fields in the {place}"),
            };
            return Err(ApiError::usage(format!(
                "{} would ignore `{name}`; nothing was changed\n  help: {help}",
                uri.path()
            )));
        }
        let names: Vec<_> = ignored.take(NAMES_IN_WARNING_MAX).map(|name| format!("{name:.64}")).collect();
        Ok((!names.is_empty()).then(|| format!("unknown fields were ignored: {}", names.join(", "))))
    }
}

/// Adds the warning as a header, and also as a key unless the response is a stream.
pub(super) async fn add_warning(response: Response, warning: String) -> Response {
    let (mut head, mut body) = response.into_parts();
    let value = format!("299 - \"{}\"", warning.escape_default()).parse().ok();
    head.headers.extend(value.map(|value| (header::WARNING, value)));
    if head.headers.get(header::CONTENT_TYPE).is_some_and(|it| it == "application/json") {
        let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
        body = match serde_json::from_slice::<Map<String, Value>>(&bytes) {
            Ok(mut object) => {
                object.entry("warning").or_insert(warning.into());
                Body::from(Value::Object(object).to_string())
            }
            Err(_) => Body::from(bytes),
        };
    }
    Response::from_parts(head, body)
}
