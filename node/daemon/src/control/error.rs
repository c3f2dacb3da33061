//! API errors, and their mapping to HTTP status codes and CLI exit codes.

use crate::parts::cluster::FormError;
use crate::parts::policy::LoadError;
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tidegate_api::ErrorBody;
use tidegate_api::exit::Exit;
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_sync::cluster::ProposalRefusal;
use tidegate_sync_net::cluster::{MemberOpenError, ProposeError, ReadError};

/// The result of an API handler.
pub(super) type Answer<T> = Result<T, ApiError>;

/// The result of an API handler that streams its response.
pub(super) type StreamAnswer = Result<Response, ApiError>;

/// An error response, with its HTTP status and the exit code for the CLI.
#[derive(Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    body: ErrorBody,
}

impl ApiError {
    fn new(status: StatusCode, exit: Exit, message: impl Into<String>) -> Self {
        ApiError { status, body: ErrorBody { exit, message: message.into(), diagnostics: Vec::new() } }
    }

    /// Creates an error for an invalid request (exit code 2).
    pub(super) fn usage(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::BAD_REQUEST, Exit::Usage, message)
    }

    /// Creates an error for an object that does not exist (exit code 1).
    pub(super) fn not_found(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::NOT_FOUND, Exit::Error, message)
    }

    /// Creates an error for a component that is not working (exit code 5).
    pub(super) fn degraded(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, Exit::Degraded, message)
    }

    /// Creates an error for a request that is impossible in the current state (exit code 1).
    pub(super) fn conflict(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::CONFLICT, Exit::Error, message)
    }

    /// Creates an error for missing quorum or a missing response (exit code 3).
    pub(super) fn unreachable(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, Exit::Unreachable, message)
    }

    /// Creates an error for a request that a safety check refused (exit code 4).
    pub(super) fn gate(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::CONFLICT, Exit::Refused, message)
    }

    /// Attaches diagnostics about a file to the error.
    #[must_use]
    pub(super) fn with(mut self, findings: Vec<Diagnostic>) -> Self {
        self.body.diagnostics = findings;
        self
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.body.message)
    }
}

impl From<LoadError> for ApiError {
    fn from(e: LoadError) -> Self {
        let message = e.to_string();
        match e {
            LoadError::Invalid { findings, .. } => ApiError::usage(message).with(findings),
            LoadError::Agreed(_) => ApiError::conflict(message),
            LoadError::LocksOut(_) => ApiError::gate(message),
            LoadError::NoFile | LoadError::Read { .. } | LoadError::Compile { .. } => {
                ApiError::usage(message)
            }
        }
    }
}

impl From<FormError> for ApiError {
    fn from(e: FormError) -> Self {
        let message = e.to_string();
        match e {
            FormError::Token(_) | FormError::Role { .. } | FormError::Open(MemberOpenError::Invalid(_)) => {
                ApiError::usage(message)
            }
            FormError::Open(MemberOpenError::Join { .. }) => ApiError::unreachable(message),
            FormError::HasQuorum(_) => ApiError::gate(message),
            _ => ApiError::conflict(message),
        }
    }
}

impl From<ProposeError> for ApiError {
    fn from(e: ProposeError) -> Self {
        let message = e.to_string();
        match e {
            ProposeError::NoQuorum(_) | ProposeError::OutcomeUnknown { .. } => ApiError::unreachable(message),
            ProposeError::Invalid(_) | ProposeError::Standing(_) | ProposeError::Witness { .. } => {
                ApiError::conflict(message)
            }
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(e: ReadError) -> Self {
        match e {
            ReadError::NoQuorum(why) => ApiError::unreachable(format!(
                "no quorum: {why}. The command changed nothing, and forwarding continues with the last \
                 agreed policy"
            )),
            ReadError::Standing(standing) => ApiError::conflict(standing.to_string()),
        }
    }
}

impl From<ProposalRefusal> for ApiError {
    fn from(refusal: ProposalRefusal) -> Self {
        ApiError::conflict(tidegate_sync::cluster::display_text(&refusal.to_string()))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}
