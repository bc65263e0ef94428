//! `quorate key`: a key under the magnifying glass.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::inspect::Inspection;
use quorate_client::{Client, ClientError, wall_clock_now};
use quorate_protocol::types::Address;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;
use super::output::Colors;
use super::request::parse_timeout;

mod report;

/// Look at a key on all nodes.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    Inspect(InspectArgs),
}

/// Show where an item lives and what each node holds of it.
///
/// Asks every node of the item's preference list for its own copy: versions, tombstones, sizes, times and what they
/// replaced, no values. Nothing is merged and nothing repaired. A copy that lacks what another one has is behind. Exit
/// code 1 when no node answers.
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    address: AddressArgs,
    /// Ask only this node, by its name or id.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Time for all nodes together, such as 500ms or 2s. Default: the profile's.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Carries the command out.
pub(crate) fn run(args: &KeyArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match &args.command {
        KeyCommand::Inspect(args) => inspect(args, connector),
    }
}

fn inspect(args: &InspectArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let address = args.address.validate()?;
    let (inspection, partitions) = connector.with_client(args.timeout, async |client| {
        let inspection = fetch_inspection(client, &address, args.node.as_deref()).await?;
        Ok((inspection, client.view().parameters.partitions))
    })?;
    let now = wall_clock_now();
    if args.json {
        output::print_json(&report::to_json(&address, &inspection, now))?;
    } else {
        let (width, colors) = (output::terminal_width(), Colors::for_stdout());
        let text = report::to_text(&address, &inspection, partitions, now, width, colors);
        output::print(text.as_bytes())?;
    }
    let answered = inspection.replicas.iter().any(|replica| replica.report.is_ok());
    Ok(if answered { CommandOutcome::Success } else { CommandOutcome::Failed })
}

async fn fetch_inspection(client: &Client, address: &Address, only: Option<&str>) -> anyhow::Result<Inspection> {
    client.inspect(address, only).await.map_err(|error| match error {
        ClientError::NoSuchNode(name) => {
            let view = client.view();
            let mut names: Vec<&str> = view.roster.members().iter().map(|member| member.name.as_str()).collect();
            names.sort_unstable();
            UsageError(format!("--node {name}: no member has this name or id; the members are {}", names.join(", ")))
                .into()
        }
        error => error.into(),
    })
}
