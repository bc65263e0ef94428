//! `quorate dynamodb trim-stream`: drops the records of a table's streams.

use clap::Args;
use quorate_dynamodb::tables::TableName;
use quorate_dynamodb::{ErrorKind, streams};
use quorate_protocol::types::{self, DYNAMODB_CATALOG_TABLE, plural};

use crate::cluster::MemberArgs;
use crate::confirm::confirm;
use crate::connection::{Connector, block_on, with_client};
use crate::exit_code::CommandOutcome;
use crate::output;

/// Drop the records of a table's streams, to free their disk space.
///
/// This includes disabled streams, and those of deleted tables of this name. An enabled stream goes on with the next
/// change. Consumers that have not read the records get an error for trimmed data. It works on a full disk, and reads
/// every item of a table whose stream is enabled.
///
/// Requires an administrator certificate or an admin grant on dynamodb:*. The exit code is 4 if there is no such
/// stream, and 5 if the cluster was unavailable.
#[derive(Debug, Args)]
pub(crate) struct TrimStreamArgs {
    /// Name of the DynamoDB table.
    #[arg(value_name = "TABLE")]
    name: TableName,
    /// Keep the records of the enabled stream.
    #[arg(long)]
    only_disabled: bool,
    /// Do not prompt for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

pub(super) fn run(args: TrimStreamArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let TrimStreamArgs { name, only_disabled, yes, member } = args;
    let options = member.resolve_any_role(connector)?;
    if !confirm(&format!("this drops the stream records of table {name}, whether or not they were read"), yes)? {
        output::print_stderr("nothing was changed");
        return Ok(CommandOutcome::Failed);
    }
    let result = block_on(with_client(options, async |client| {
        client.tables().check_admin(&types::TableName::new(DYNAMODB_CATALOG_TABLE.into())?).await?;
        Ok(streams::trim(&client.model_store(), &name, |stream| !(only_disabled && stream.is_open())).await)
    }))?;
    match result {
        Ok(0) => {
            let kind = if only_disabled { "disabled stream" } else { "stream" };
            output::print_stderr(&format!("error: no DynamoDB table named {name} has a {kind}"));
            Ok(CommandOutcome::NotFound)
        }
        Ok(count) => {
            output::print(format!("dropped the records of {}\n", plural(count, "stream")).as_bytes())?;
            Ok(CommandOutcome::Success)
        }
        Err(error) => {
            output::print_stderr(&format!("error: failed to trim the streams of table {name}: {error}; run it again"));
            let is_unavailable = error.kind == ErrorKind::ServiceUnavailable;
            Ok(if is_unavailable { CommandOutcome::Unconfirmed } else { CommandOutcome::Failed })
        }
    }
}
