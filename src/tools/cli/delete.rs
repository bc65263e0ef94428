//! `quorate delete`: deletes an item, or all items of a key.

use anyhow::Context as _;
use clap::Args;
use quorate_client::{Client, ClientError, Cursor, ItemCounts, Page};
use quorate_protocol::types::{Address, Strictness, plural};
use serde_json::json;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output;
use super::put::WriteArgs;
use super::register::{ConditionArgs, keep_unknown, report_failure, warn_if_unprinted};
use super::request::RequestArgs;

/// Delete an item, or all items of a key.
///
/// Without --context, deletes the versions that a quorum read returns. With the context from
/// `quorate get --print-context`, deletes only the versions that the get returned and keeps later writes.
///
/// A set, a row or a log consists of items with sort keys and requires --all. If the key has only such items and
/// neither --sort nor --all is given, nothing is deleted and the exit code is 4.
///
/// In a table whose name ends in .cas, writes are applied in order and can have a condition. The exit code is 6 if the
/// condition fails, and 5 if the outcome is unknown; see `quorate resolve`.
#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Delete the items of all sort keys, one by one. Items that are written concurrently may remain.
    #[arg(long, conflicts_with_all = ["sort", "context", "write_id", "print_context", "condition"])]
    all: bool,
    #[command(flatten)]
    condition: ConditionArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    request: RequestArgs,
}

/// Runs `quorate delete`.
///
/// # Errors
/// Fails if a request fails. A quorum error reports which replicas stored the tombstone.
pub(crate) fn run(args: &DeleteArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let outcome = connector.with_client(args.request.timeout, async |client| {
        if args.all { delete_key(args, client, &address).await } else { delete_item(args, client, &address).await }
    });
    outcome.map_err(|error| keep_unknown(error, &address, args.write.write_id))
}

async fn delete_item(args: &DeleteArgs, client: &Client, address: &Address) -> anyhow::Result<CommandOutcome> {
    // The read only serves the report. A delete with a context can succeed while there is no read quorum.
    let before = read_key_state(args, client, address).await;
    let delete = client.delete(address.clone()).condition(args.condition.to_condition());
    let written = args.write.apply(delete, args.request.strict).send().await;
    let written = written.map_err(|error| report_failure(error, args.request.json))?;
    let roster = client.view().roster;
    // The read is not atomic with the delete, so it would weaken the guarantees of a linearizable item.
    let is_linearizable = address.table().is_linearizable();
    let existed = before.as_ref().ok().filter(|_| !is_linearizable).map(|state| state.has_item);
    if args.request.json {
        let mut json = output::write_result_json(&written, &roster);
        json["existed"] = existed.into();
        warn_if_unprinted(output::print_json(&json));
    } else {
        let summary = match (existed, written.versions) {
            (_, 1..) => format!("{address:?} still has a concurrent value; tombstone stored"),
            (Some(true), 0) => format!("deleted {address:?}"),
            (Some(false), 0) => format!("{address:?} had no value; tombstone stored"),
            (None, 0) if is_linearizable => format!("deleted {address:?}"),
            (None, 0) => format!("tombstone for {address:?} stored"),
        };
        warn_if_unprinted(output::print(output::write_result_text(&summary, &written, &roster).as_bytes()));
    }
    args.write.report_context(&written.context);
    match before {
        Ok(KeyState { has_item, has_sort_keys: true }) => {
            output::print_stderr("the key has items with sort keys, which were not deleted; use --all to delete them");
            return Ok(if has_item || is_linearizable { CommandOutcome::Success } else { CommandOutcome::NotFound });
        }
        Ok(_) => {}
        Err(error) => output::print_stderr(&format!("warning: cannot determine which items the key had: {error}")),
    }
    Ok(CommandOutcome::Success)
}

/// A summary of the items under a key before `quorate delete` runs, used to choose the exit code and to warn about
/// items that were not deleted.
struct KeyState {
    /// Whether the item to be deleted has a value.
    has_item: bool,
    /// Whether the delete will leave items behind: the user gave no sort key, but the key has items with sort keys.
    has_sort_keys: bool,
}

async fn read_key_state(args: &DeleteArgs, client: &Client, address: &Address) -> Result<KeyState, ClientError> {
    let mut state = KeyState { has_item: false, has_sort_keys: false };
    let mut after = None;
    loop {
        let page = read_page(args, client, address, after.as_ref()).await?;
        state.has_item |= page.items.iter().any(|item| item.sort == address.sort());
        if !address.sort().is_empty() {
            return Ok(state);
        }
        state.has_sort_keys = page.items.iter().any(|item| !item.sort.is_empty());
        after = page.next;
        if state.has_sort_keys || after.is_none() {
            return Ok(state);
        }
    }
}

async fn delete_key(args: &DeleteArgs, client: &Client, key: &Address) -> anyhow::Result<CommandOutcome> {
    let mut quorums = client.quorums();
    if let Some(w) = args.write.w {
        key.table().require_ordinary("write quorums")?;
        quorums.write = Some(w);
    }
    if args.request.strict {
        quorums.strictness = Strictness::Strict;
    }
    let mut counts = ItemCounts::default();
    let result = client.delete_key(key, quorums, &mut counts).await;
    let ItemCounts { items: deleted, kept, .. } = counts;
    result.with_context(|| {
        format!("delete of {key:?} failed after {}; run the command again", plural(deleted, "item"))
    })?;
    if args.request.json {
        output::print_json(&json!({ "deleted": deleted }))?;
    } else {
        output::print(format!("deleted {} of {key:?}\n", plural(deleted, "item")).as_bytes())?;
    }
    if kept > 0 {
        output::print_stderr(&format!("kept {}", plural(kept, "concurrently written item")));
    }
    Ok(CommandOutcome::Success)
}

/// Reads up to two of the key's items, starting at `first`, without their values.
async fn read_page(
    args: &DeleteArgs,
    client: &Client,
    first: &Address,
    after: Option<&Cursor>,
) -> Result<Page, ClientError> {
    let range = client.range(first.clone()).limit(2).without_values();
    let range = if args.request.strict { range.strict() } else { range };
    let range = if let Some(cursor) = after { range.after(cursor) } else { range };
    range.send().await
}
