//! API errors, and their mapping to HTTP status codes and CLI exit codes.

use crate::cluster::ClusterSetupError;
use crate::policy::PolicyLoadError;
use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tidegate_api::ErrorBody;
use tidegate_api::exit::Exit;
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_sync::cluster::ProposalRefusal;
use tidegate_sync_net::cluster::{LinearizableReadError, MemberOpenError, ProposeError};

/// The result of an API handler.
pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// The result of an API handler that streams its response.
pub(crate) type StreamResult = Result<Response, ApiError>;

/// An error response, with its HTTP status and the exit code for the CLI.
#[derive(Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    body: ErrorBody,
}

impl ApiError {
    fn new(status: StatusCode, exit: Exit, message: impl Into<String>) -> Self {
        ApiError {
            status,
            body: ErrorBody { exit_code: exit, message: message.into(), diagnostics: Vec::new() },
        }
    }

    /// Creates an error for an invalid request (exit code 2).
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::BAD_REQUEST, Exit::Usage, message)
    }

    /// Creates an error for an object that does not exist (exit code 1).
    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::NOT_FOUND, Exit::Error, message)
    }

    /// Creates an error for a component that is not working (exit code 5).
    pub(crate) fn degraded(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, Exit::Degraded, message)
    }

    /// Creates an error for a request that is impossible in the current state (exit code 1).
    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::CONFLICT, Exit::Error, message)
    }

    /// Creates an error for missing quorum or a missing response (exit code 3).
    pub(crate) fn unreachable(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, Exit::Unreachable, message)
    }

    /// Creates an error for a request that a safety check refused (exit code 4).
    pub(crate) fn refused(message: impl Into<String>) -> Self {
        ApiError::new(StatusCode::CONFLICT, Exit::Refused, message)
    }

    #[must_use]
    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        ApiError { status, ..self }
    }

    /// Attaches diagnostics about a file to the error.
    #[must_use]
    pub(crate) fn with_diagnostics(mut self, diagnostics: Vec<Diagnostic>) -> Self {
        self.body.diagnostics = diagnostics;
        self
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.body.message)
    }
}

impl From<PolicyLoadError> for ApiError {
    fn from(e: PolicyLoadError) -> Self {
        let message = e.to_string();
        match e {
            PolicyLoadError::Invalid { diagnostics, .. } => {
                ApiError::usage(message).with_diagnostics(diagnostics)
            }
            PolicyLoadError::ManagedByCluster(_)
            | PolicyLoadError::FormerMember(_)
            | PolicyLoadError::TrialNotSaved { .. }
            | PolicyLoadError::TrialNotDeleted { .. }
            | PolicyLoadError::TrialUnreadable { .. } => ApiError::conflict(message),
            PolicyLoadError::WouldLockOutClients(_) | PolicyLoadError::WouldLoseWireGuardKey => {
                ApiError::refused(message)
            }
            PolicyLoadError::NoFile
            | PolicyLoadError::ReadFailed { .. }
            | PolicyLoadError::CompileFailed { .. } => ApiError::usage(message),
        }
    }
}

impl From<ClusterSetupError> for ApiError {
    fn from(e: ClusterSetupError) -> Self {
        let message = e.to_string();
        match e {
            ClusterSetupError::InvalidToken(_)
            | ClusterSetupError::RoleMismatch { .. }
            | ClusterSetupError::OpenFailed(MemberOpenError::Invalid(_)) => ApiError::usage(message),
            ClusterSetupError::OpenFailed(MemberOpenError::JoinFailed { .. }) => {
                ApiError::unreachable(message)
            }
            ClusterSetupError::HasQuorum(_) | ClusterSetupError::WouldDiscardLists(_) => {
                ApiError::refused(message)
            }
            _ => ApiError::conflict(message),
        }
    }
}

impl From<ProposeError> for ApiError {
    fn from(e: ProposeError) -> Self {
        let message = e.to_string();
        match e {
            ProposeError::NoQuorum(_) | ProposeError::OutcomeUnknown { .. } => ApiError::unreachable(message),
            ProposeError::FormatTooOld(_) => ApiError::refused(message),
            ProposeError::Invalid(_) | ProposeError::NotParticipating(_) | ProposeError::Witness { .. } => {
                ApiError::conflict(message)
            }
        }
    }
}

impl From<LinearizableReadError> for ApiError {
    fn from(e: LinearizableReadError) -> Self {
        match e {
            LinearizableReadError::NoQuorum(reason) => ApiError::unreachable(format!(
                "no quorum: {reason}. The command changed nothing, and forwarding continues with the last \
                 agreed policy"
            )),
            LinearizableReadError::NotParticipating(membership) => ApiError::conflict(membership.to_string()),
        }
    }
}

impl From<ProposalRefusal> for ApiError {
    fn from(refusal: ProposalRefusal) -> Self {
        ApiError::conflict(tidegate_sync::cluster::stored_text_for_display(&refusal.to_string()))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}
