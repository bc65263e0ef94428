//! Command outcomes and their process exit codes.

use std::io;
use std::process::ExitCode;

use quorate_backup::BackupError;
use quorate_client::{ClientError, FeedError};
use quorate_dynamodb::ErrorKind;
use quorate_protocol::types::TableKindError;
use quorate_server::node::NodeError;

use super::dynamodb::ErrorResponse;

/// The exit code of a usage error, matching clap's.
pub(super) const EXIT_USAGE: u8 = 2;

/// The exit code of a command whose data does not exist.
const EXIT_NOT_FOUND: u8 = 4;

/// The exit code of a request that did not reach its quorum, or of a write or a change whose outcome is unknown.
const EXIT_QUORUM_NOT_MET: u8 = 5;

/// The exit code of a write that the state of a linearizable item did not allow.
const EXIT_CONDITION_FAILED: u8 = 6;

/// The exit code of a node whose data directory is so old that rejoining the cluster could bring deleted values back,
/// or came from a removed node. The systemd units do not restart a node that exits with this code.
const EXIT_STALE_DIRECTORY: u8 = 6;

/// The exit code of a request for which the client lacks a grant or an administrator certificate.
const EXIT_ACCESS_DENIED: u8 = 8;

/// The exit code of a watch whose feed logs no longer have all changes since its cursor.
const EXIT_CURSOR_EXPIRED: u8 = 9;

/// The exit code of a [`PermanentError`], which is `EX_CONFIG` of sysexits(3).
const EXIT_PERMANENT_ERROR: u8 = 78;

/// The context of an error after which a supervisor should not start the node again.
#[derive(Debug, thiserror::Error)]
#[error("a restart cannot fix this")]
pub(super) struct PermanentError;

/// The outcome of a command that has printed all of its output. It determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandOutcome {
    /// The command succeeded.
    Success,
    /// The command failed at least partly and has already printed the reason.
    Failed,
    /// `quorate lock` stopped its command because the lease could not be renewed.
    LeaseLost,
    /// The command of `quorate lock` or of the init process ended with this exit code.
    Exited(u8),
    /// A read returned several concurrent versions.
    Siblings,
    /// The requested data does not exist.
    NotFound,
    /// A write to a linearizable item was decided and not applied, or a table differs from its export.
    ConditionFailed,
    /// A change may have taken effect, or has done so in part, but a node has not confirmed it.
    Unconfirmed,
}

impl From<CommandOutcome> for ExitCode {
    fn from(outcome: CommandOutcome) -> Self {
        Self::from(match outcome {
            CommandOutcome::Success => 0,
            CommandOutcome::Failed => 1,
            CommandOutcome::LeaseLost => 7,
            CommandOutcome::Exited(code) => code,
            CommandOutcome::Siblings => 3,
            CommandOutcome::NotFound => EXIT_NOT_FOUND,
            CommandOutcome::Unconfirmed => EXIT_QUORUM_NOT_MET,
            CommandOutcome::ConditionFailed => EXIT_CONDITION_FAILED,
        })
    }
}

/// An invalid command-line argument that clap cannot detect. The process exits with code 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UsageError(pub(super) String);

impl UsageError {
    /// Creates a usage error that names the invalid argument and the reason.
    pub(super) fn for_argument(argument: &str, reason: &impl ToString) -> Self {
        Self(format!("{argument}: {}", reason.to_string()))
    }
}

/// An administrative command whose effect is unknown or incomplete, because a node did not answer in time. The text
/// says how to find out. The process exits with code 5.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UnknownOutcome(pub(super) String);

/// Returns whether an error leaves open if the command has taken effect.
pub(super) fn is_unknown_outcome(error: &anyhow::Error) -> bool {
    error.chain().any(|e| e.is::<UnknownOutcome>() || matches!(e.downcast_ref(), Some(ClientError::Unconfirmed { .. })))
}

/// Returns the process exit code for an error.
pub(super) fn exit_code_for(error: &anyhow::Error) -> u8 {
    if error.chain().any(|e| e.is::<UsageError>() || e.is::<TableKindError>()) {
        return EXIT_USAGE;
    }
    if matches!(error.downcast_ref(), Some(NodeError::StaleDirectory { .. } | NodeError::RemovedSource { .. })) {
        return EXIT_STALE_DIRECTORY;
    }
    if error.is::<PermanentError>() {
        return EXIT_PERMANENT_ERROR;
    }
    if is_unknown_outcome(error) {
        return EXIT_QUORUM_NOT_MET;
    }
    if let Some(error) = error.downcast_ref::<FeedError>() {
        return match error {
            FeedError::CursorExpired => EXIT_CURSOR_EXPIRED,
            FeedError::Cursor(_) | FeedError::InternalTable(_) | FeedError::PrefixTooLong(_) => EXIT_USAGE,
            _ => 1,
        };
    }
    match error.downcast_ref::<ErrorResponse>() {
        Some(response) if response.is(ErrorKind::ResourceNotFound) => return EXIT_NOT_FOUND,
        Some(response) if response.is(ErrorKind::AccessDenied) => return EXIT_ACCESS_DENIED,
        _ => {}
    }
    if let Some(error) = error.downcast_ref::<BackupError>() {
        return match error.without_item() {
            BackupError::Unavailable { .. } => EXIT_QUORUM_NOT_MET,
            error if error.is_access_denied() => EXIT_ACCESS_DENIED,
            _ => 1,
        };
    }
    let client = |e: &(dyn std::error::Error + 'static)| match e.downcast_ref::<ClientError>()? {
        ClientError::TableKind(_) => Some(EXIT_USAGE),
        ClientError::ConditionFailed(_) => Some(EXIT_CONDITION_FAILED),
        ClientError::OutcomeUnknown { .. } => Some(EXIT_QUORUM_NOT_MET),
        other if other.is_access_denied() => Some(EXIT_ACCESS_DENIED),
        other => other.is_quorum_not_met().then_some(EXIT_QUORUM_NOT_MET),
    };
    error.chain().find_map(client).unwrap_or(1)
}

/// Returns whether the error was caused by a closed pipe, as in `quorate keys | head`.
pub(super) fn is_broken_pipe(error: &anyhow::Error) -> bool {
    // Only the command's own writes count. The source of a library error may be a connection that a server has closed.
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}
