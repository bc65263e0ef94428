//! How a command ended, and the exit code that says so.

use std::io;
use std::process::ExitCode;

use quorate_client::ClientError;
use quorate_model::objects::ObjectError;
use quorate_server::node::NodeError;

/// The exit code of a usage error, as clap has it.
pub(super) const EXIT_USAGE: u8 = 2;

/// The exit code of a request that too few replicas answered.
const EXIT_QUORUM_NOT_MET: u8 = 5;

/// The exit code of a node whose data directory is stale. The systemd units do not restart the node after it.
const EXIT_STALE_DIRECTORY: u8 = 6;

/// How a command ended that has said everything it had to say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandOutcome {
    /// All of it was done.
    Success,
    /// Some of it was not, and that was reported.
    Failed,
    /// There are several versions.
    Siblings,
    /// There is nothing.
    NotFound,
}

impl From<CommandOutcome> for ExitCode {
    fn from(outcome: CommandOutcome) -> Self {
        Self::from(match outcome {
            CommandOutcome::Success => 0,
            CommandOutcome::Failed => 1,
            CommandOutcome::Siblings => 3,
            CommandOutcome::NotFound => 4,
        })
    }
}

/// Arguments that clap cannot judge alone. Nothing was contacted. Whose fault: the caller's.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UsageError(pub(super) String);

impl UsageError {
    /// What was wrong with which argument.
    pub(super) fn for_argument(argument: &str, reason: &impl ToString) -> Self {
        Self(format!("{argument}: {}", reason.to_string()))
    }
}

/// The exit code of an error.
pub(super) fn exit_code_for(error: &anyhow::Error) -> u8 {
    if error.chain().any(<dyn std::error::Error>::is::<UsageError>) {
        return EXIT_USAGE;
    }
    if matches!(error.downcast_ref(), Some(NodeError::StaleDirectory { .. })) {
        return EXIT_STALE_DIRECTORY;
    }
    let client = |e: &(dyn std::error::Error + 'static)| {
        let object_error = e.downcast_ref::<ObjectError<ClientError>>().and_then(|error| match error {
            ObjectError::Store(error) => Some(&**error),
            _ => None,
        });
        e.downcast_ref::<ClientError>().or(object_error).is_some_and(ClientError::is_quorum_not_met)
    };
    if error.chain().any(client) { EXIT_QUORUM_NOT_MET } else { 1 }
}

/// Whether the reader of our output has gone: it has seen enough.
pub(super) fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let broken = |e: &io::Error| e.kind() == io::ErrorKind::BrokenPipe;
    error.chain().any(|e| e.downcast_ref::<io::Error>().is_some_and(broken))
}
