//! `quorate add` and `quorate resolve`, and the conditions and errors of all writes to linearizable items.

use std::time::Duration;

use clap::Args;
use quorate_client::{ClientError, Condition, Decision, Outcome, Revision};
use quorate_model::registers::{describe_outcome, outcome_name};
use quorate_protocol::types::{Address, WriteId};
use quorate_protocol::wire::FailureCode;
use serde_json::json;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::put::parse_ttl;
use super::request::parse_timeout;

/// The arguments that make a write conditional.
#[derive(Debug, Args)]
#[group(id = "condition", multiple = false)]
pub(super) struct ConditionArgs {
    /// Require that the item does not exist (.cas tables only).
    #[arg(long = "if-absent")]
    absent: bool,
    /// Require that the item exists (.cas tables only).
    #[arg(long = "if-present")]
    present: bool,
    /// Require that the item still has the revision that a get or a write printed (.cas tables only).
    #[arg(long = "if-revision", value_name = "REVISION")]
    revision: Option<Revision>,
}

impl ConditionArgs {
    pub(super) const fn to_condition(&self) -> Condition {
        match self.revision {
            Some(revision) => Condition::Revision(revision),
            None if self.absent => Condition::Absent,
            None if self.present => Condition::Present,
            None => Condition::None,
        }
    }
}

/// Add to a counter atomically.
///
/// Prints the sum. The table's name must end in .cas. A counter is a value that holds a signed 64-bit integer in
/// decimal, and an absent item counts as 0.
///
/// The exit code is 6 if the value is not a number, the sum would be out of bounds or a condition fails. It is 5 if the
/// outcome is unknown; see `quorate resolve`.
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Number to add, which may be negative.
    #[arg(value_name = "N", allow_negative_numbers = true)]
    delta: i64,
    /// Add only if the sum is at least this.
    #[arg(long, value_name = "SUM", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Add only if the sum is at most this.
    #[arg(long, value_name = "SUM", allow_negative_numbers = true)]
    max: Option<i64>,
    /// Time to live, if this addition creates the counter. Default: the table's TTL.
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    #[command(flatten)]
    condition: ConditionArgs,
    /// Write ID of an addition whose outcome is unknown, to retry it without adding twice.
    #[arg(long, value_name = "ID")]
    write_id: Option<WriteId>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Request timeout including retries, such as 500ms or 2s; at most 60s. Default: from the profile.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Settle a write to a .cas table whose outcome is unknown.
///
/// Prints the outcome of the write. If it has none yet, the write is canceled and never applies. Name the same item as
/// the write did, within five minutes of it.
///
/// The exit code is 0 if the write was applied, and 6 if it was not. With any other code, the outcome is still unknown.
#[derive(Debug, Args)]
pub(crate) struct ResolveArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Write ID from the error message of the write.
    #[arg(value_name = "WRITE_ID")]
    write_id: WriteId,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Request timeout including retries, such as 500ms or 2s; at most 60s. Default: from the profile.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Runs `quorate add`.
pub(crate) fn add(args: &AddArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let min = args.min.unwrap_or(i64::MIN);
    let max = args.max.unwrap_or(i64::MAX);
    if min > max {
        return Err(UsageError(format!("--min {min} is greater than --max {max}")).into());
    }
    let added = connector.with_client(args.timeout, async |client| {
        let add = client.add(address.clone(), args.delta).min(min).max(max).condition(args.condition.to_condition());
        let add = if let Some(ttl) = args.ttl { add.ttl(ttl) } else { add };
        let add = if let Some(id) = args.write_id { add.write_id(id) } else { add };
        add.send().await.map_err(|error| report_failure(error, args.json))
    });
    let added = added.map_err(|error| keep_unknown(error, &address, args.write_id))?;
    warn_if_unprinted(if args.json {
        let revision = added.revision.to_string();
        let write_id = added.write_id.to_string();
        output::print_json(&json!({ "sum": added.sum, "revision": revision, "write_id": write_id }))
    } else {
        output::print(format!("{}\n", added.sum).as_bytes())
    });
    Ok(CommandOutcome::Success)
}

/// Runs `quorate resolve`.
pub(crate) fn resolve(args: &ResolveArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let Decision { outcome, revision, write_id, .. } = connector.with_client(args.timeout, async |client| {
        client.resolve(address, args.write_id).await.map_err(|error| report_failure(error, args.json))
    })?;
    let revision = revision.to_string();
    let write_id = write_id.to_string();
    let mut json = json!({ "outcome": outcome_name(outcome), "revision": revision, "write_id": write_id });
    let text = match outcome {
        Outcome::Applied => format!("applied at revision {revision}\n"),
        Outcome::Added(sum) => {
            json["sum"] = sum.into();
            format!("applied at revision {revision}; the sum was {sum}\n")
        }
        _ => format!("not applied, and never will be: {}\n", describe_outcome(outcome)),
    };
    let printed = if args.json { output::print_json(&json) } else { output::print(text.as_bytes()) };
    // A closed pipe counts as success, which must not hide that the write was not applied.
    if outcome.is_applied() { printed.map(|()| CommandOutcome::Success) } else { Ok(CommandOutcome::ConditionFailed) }
}

/// Reports a failure to connect as an unknown outcome if the command repeats an earlier write to a linearizable item.
pub(super) fn keep_unknown(error: anyhow::Error, address: &Address, repeated: Option<WriteId>) -> anyhow::Error {
    let is_unreachable = matches!(error.downcast_ref(), Some(ClientError::Unreachable { .. }));
    let Some(write_id) = repeated.filter(|_| is_unreachable && address.table().is_linearizable()) else { return error };
    error
        .downcast()
        .map_or_else(|other| other, |cause| ClientError::OutcomeUnknown { write_id, cause: Box::new(cause) }.into())
}

/// Warns if the result of an applied write could not be printed. An error exit code would invite a second write.
pub(super) fn warn_if_unprinted(printed: Result<(), impl std::fmt::Display>) {
    if let Err(error) = printed {
        output::print_stderr(&format!("warning: the write was applied, but its result was not printed: {error:#}"));
    }
}

/// Converts the error of a write. With `--json`, also prints what a script needs for its next step: the current item
/// after a failed condition, or the write ID after an unknown outcome.
pub(super) fn report_failure(error: ClientError, is_json: bool) -> anyhow::Error {
    let mut details = match &error {
        ClientError::ConditionFailed(failure) => json!({
            "code": "condition_failed",
            "outcome": outcome_name(failure.outcome),
            "current": output::versions_json(&failure.current),
        }),
        ClientError::OutcomeUnknown { write_id, .. } => {
            json!({ "code": "outcome_unknown", "write_id": write_id.to_string() })
        }
        _ if error.code() == Some(FailureCode::NotApplied) => {
            return anyhow::Error::from(error).context("the write was not applied and can be sent again");
        }
        _ => return error.into(),
    };
    if is_json {
        details["message"] = error.to_string().into();
        // The error of the write determines the exit code, even if standard output is closed.
        output::print_json(&json!({ "error": details })).unwrap_or_default();
    }
    error.into()
}
