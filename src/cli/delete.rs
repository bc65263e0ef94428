//! `quorate delete`: deletes an item.

use clap::Args;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output;
use super::put::WriteArgs;
use super::request::RequestArgs;

/// Delete an item.
///
/// Without --context it deletes what a quorum holds now. With the context of a get it deletes what that get showed, and
/// what was written since stays.
#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    address: AddressArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    request: RequestArgs,
}

/// Runs the subcommand.
///
/// # Errors
/// The client's; a refused quorum says what is stored all the same.
pub(crate) fn run(args: &DeleteArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let deleted = connector.with_client(args.request.timeout, async |client| {
        let delete = args.write.apply(client.delete(address), args.request.strict);
        Ok((delete.send().await?, client.view().roster))
    });
    let (deleted, roster) = deleted?;
    if args.request.json {
        output::print_json(&output::write_result_json(&deleted, &roster))?;
    } else {
        output::print(output::write_result_text("deleted", &deleted, &roster).as_bytes())?;
        output::print_stderr(&format!("context: {}", deleted.context));
    }
    Ok(CommandOutcome::Success)
}
