//! The error reply to a request that failed or completed only partially.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::CursorError;
use super::request::StoredCopy;
use crate::types::{ExpiryError, TableKindError, shorten};

/// Maximum length of the message of a [`Failure`], which may quote a request. It fits the state of every replica.
const MESSAGE_BYTES_MAX: usize = 2048;

named_enum! {
    /// The category of a failed request. The HTTP API maps it to a status code, and the CLI to an exit code.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    pub enum FailureCode {
        /// The request is invalid, and a retry cannot succeed.
        BadInput = "bad_input",
        /// The value, key or item exceeds a size limit.
        TooLarge = "too_large",
        /// The sender's certificate does not authorize the request.
        NotAllowed = "not_allowed",
        /// The node is overloaded. Retry with backoff.
        Overloaded = "overloaded",
        /// Fewer replicas replied than the quorum requires. A write may still take effect.
        QuorumNotMet = "quorum_not_met",
        /// The deadline passed before enough replicas replied. A write may still take effect.
        TimedOut = "timed_out",
        /// The sender's layout differs from this node's. Nothing was applied; fetch the current layout and retry.
        Stale = "stale_layout",
        /// The node does not belong to a cluster yet.
        Uninitialized = "uninitialized",
        /// The node cannot read its own copy of the item, or its clock is too skewed for a last-writer-wins write.
        /// Another owner may be able to serve the request.
        Unreadable = "unreadable",
        /// The node is stopping.
        Stopping = "stopping",
        /// The node does not support the frame's kind or one of its critical flags.
        Unsupported = "unsupported",
        /// The request conflicts with existing state, such as a second request to create the cluster with a different
        /// definition.
        Conflict = "conflict",
        /// The node's disk is too full for new values. Nothing was applied; another node may accept the write.
        DiskFull = "disk_full",
        /// The retry is too old to deduplicate, so the write was not executed again. An earlier attempt may have been
        /// applied. Read the item, and write it with a new write ID if necessary.
        OutcomeUnknown = "outcome_unknown",
        /// The write would exceed the limit on the number or size of the item's siblings. This attempt was not applied.
        /// Read the item, and write with the causal context of that read.
        TooManySiblings = "too_many_siblings",
        /// Too few owners of a linearizable item were available, or the ID of a put's first attempt is too old. This
        /// attempt of the write was not applied and never will be.
        NotApplied = "not_applied",
    }
}

impl FailureCode {
    /// Returns whether an `Update` that failed with this code may have been applied or may still be. Any other code
    /// rules that out for the failed attempt, but says nothing about other attempts of the write.
    #[must_use]
    pub const fn may_have_applied(self) -> bool {
        matches!(self, Self::QuorumNotMet | Self::TimedOut | Self::OutcomeUnknown)
    }

    /// Returns whether a retry with the same write ID may succeed later or on another node.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        match self {
            Self::Overloaded
            | Self::QuorumNotMet
            | Self::TimedOut
            | Self::Stale
            | Self::Uninitialized
            | Self::Unreadable
            | Self::Stopping
            | Self::NotApplied
            | Self::DiskFull => true,
            Self::BadInput
            | Self::TooLarge
            | Self::TooManySiblings
            | Self::NotAllowed
            | Self::Unsupported
            | Self::Conflict
            | Self::OutcomeUnknown => false,
        }
    }
}

/// The origin of a [`Failure`], where its code is not specific enough. It must not be read from the message, which
/// can quote a client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FailureCause {
    /// The code says all that is known.
    #[default]
    Unspecified,
    /// The write does not fit a storage quota.
    StorageQuota,
    /// A reply could not be decoded, so the failure says nothing about the request.
    MalformedReply,
}

/// The error reply to a request, including any copies that a failed write left behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The category of the failure.
    pub code: FailureCode,
    /// A human-readable description of the failure and its remedy.
    pub message: String,
    /// The replicas that stored the write even though it failed. The write may therefore still become visible.
    pub stored: Vec<StoredCopy>,
    /// The suggested delay before a retry in milliseconds, or 0 if unknown. Clients should add jitter.
    pub retry_after_ms: u32,
    /// The origin of the failure. Only the node that has created it knows that.
    #[serde(skip)]
    pub cause: FailureCause,
}

impl From<TableKindError> for Failure {
    fn from(error: TableKindError) -> Self {
        Self::new(FailureCode::BadInput, error.to_string())
    }
}

impl From<CursorError> for Failure {
    fn from(error: CursorError) -> Self {
        Self::new(FailureCode::BadInput, error.to_string())
    }
}

impl From<ExpiryError> for Failure {
    fn from(error: ExpiryError) -> Self {
        Self::new(FailureCode::BadInput, error.to_string())
    }
}

impl Failure {
    /// Creates a failure without stored copies or a retry delay. A very long message loses its middle.
    #[must_use]
    pub fn new(code: FailureCode, message: impl Into<String>) -> Self {
        let message = shorten(message.into(), MESSAGE_BYTES_MAX);
        Self { code, message, stored: Vec::new(), retry_after_ms: 0, cause: FailureCause::Unspecified }
    }

    /// Creates the failure of a write that does not fit a storage quota. The write was not applied.
    #[must_use]
    pub fn over_quota(message: impl Into<String>) -> Self {
        Self { cause: FailureCause::StorageQuota, ..Self::new(FailureCode::TooLarge, message) }
    }

    /// Creates the failure of a node that has no cluster. It names no command, because the right one depends on whether
    /// the node is new or has lost its disk.
    #[must_use]
    pub fn uninitialized() -> Self {
        let text = "this node has not joined a cluster yet; its /readyz says what it is waiting for";
        Self::new(FailureCode::Uninitialized, text)
    }

    /// Creates an overload failure with a suggested retry delay. The request was not applied.
    #[must_use]
    pub fn overloaded(message: impl Into<String>, retry_after: Duration) -> Self {
        let retry_after_ms = u32::try_from(retry_after.as_millis()).unwrap_or(u32::MAX);
        Self { retry_after_ms, ..Self::new(FailureCode::Overloaded, message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_with_huge_input_keeps_only_its_cause_and_remedy() {
        let failure = Failure::new(FailureCode::BadInput, format!("unknown name {}; use another", "x".repeat(1 << 20)));
        let text = failure.to_string();
        assert!(text.len() <= MESSAGE_BYTES_MAX, "{} bytes", text.len());
        assert!(text.starts_with("unknown name xx") && text.ends_with("xx; use another"), "{text}");
    }
}
