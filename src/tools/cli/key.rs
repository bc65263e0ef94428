//! `quorate key`: shows each replica's copy of an item.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::inspect::Inspection;
use quorate_client::{Client, ClientError};
use quorate_protocol::types::Address;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::output::Colors;
use super::request::parse_timeout;

mod report;

/// Inspect the replicas of an item.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    Inspect(InspectArgs),
}

/// Show an item's placement and the copy on each node.
///
/// Queries every node in the item's preference list for its versions, tombstones, sizes, timestamps and version vector.
/// Values are not shown, and nothing is merged or repaired. A copy is "behind" if it is missing a write that another
/// copy has. The exit code is 1 if no node responds.
///
/// For a table whose name ends in .cas, also shows each copy's Paxos proposal and promise. A proposal may never be
/// chosen, so only `quorate get` shows the state of the item.
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Query only the node with this name or ID.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Total timeout for all nodes, such as 500ms or 2s. Default: from the profile.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Runs `quorate key`.
pub(crate) fn run(command: &KeyCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        KeyCommand::Inspect(args) => inspect(args, connector),
    }
}

fn inspect(args: &InspectArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let (inspection, partitions, now) = connector.with_client(args.timeout, async |client| {
        let inspection = fetch_inspection(client, &address, args.node.as_deref()).await?;
        Ok((inspection, client.view().parameters.partitions, client.now()))
    })?;
    if args.json {
        output::print_json(&quorate_report::inspection::to_json(&address, &inspection, now))?;
    } else {
        let width = output::terminal_width();
        let colors = Colors::for_stdout();
        let text = report::to_text(&address, &inspection, partitions, now, width, colors);
        output::print(text.as_bytes())?;
    }
    let responding = inspection.replicas.iter().any(|replica| replica.report.is_ok());
    Ok(if responding { CommandOutcome::Success } else { CommandOutcome::Failed })
}

async fn fetch_inspection(client: &Client, address: &Address, only: Option<&str>) -> anyhow::Result<Inspection> {
    client.inspect(address, only).await.map_err(|error| match error {
        ClientError::NoSuchNode(name) => {
            let view = client.view();
            let mut names: Vec<&str> = view.roster.members().iter().map(|member| member.name.as_str()).collect();
            names.sort_unstable();
            UsageError(format!("--node {name}: no member has this name or ID; the members are {}", names.join(", ")))
                .into()
        }
        error => error.into(),
    })
}
