//! `quorate touch`: changes the expiry of an item.

use std::time::Duration;

use clap::Args;
use quorate_client::Ttl;
use quorate_protocol::types::plural;
use serde_json::json;

use super::address::AddressArgs;
use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::put::parse_ttl;
use super::request::{parse_timeout, replica_count_parser};
use super::{output, timestamp};

/// Change or remove the expiry of an item or a record.
///
/// The values stay as they are, and siblings stay siblings. The quorums are always strict, and the command is safe to
/// repeat. The exit code is 4 if the item does not exist. `quorate get --json` shows the expiry.
#[derive(Debug, Args)]
pub(crate) struct TouchArgs {
    #[command(flatten)]
    address: AddressArgs,
    #[command(flatten)]
    expiry: ExpiryArgs,
    /// Write quorum (W), 1 to 7. Default: from the profile, then from the cluster.
    #[arg(short, value_name = "REPLICAS", value_parser = replica_count_parser())]
    w: Option<u8>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Request timeout including retries, such as 500ms or 2s; at most 60s. Default: from the profile.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// The arguments that set the expiry of a value.
#[derive(Debug, Args)]
pub(super) struct ExpiryArgs {
    /// Time to live, such as 90s, 1h or 30d; at most ten years. "never" also overrides the table's TTL.
    #[arg(long, value_name = "TIME|never", value_parser = parse_ttl_or_never)]
    ttl: Option<Ttl>,
    /// Expiry time, such as 2030-01-31T12:00:00Z or 2030-01-31T13:00:00+01:00, or "never".
    #[arg(long, value_name = "TIME|never", conflicts_with = "ttl", value_parser = parse_time_or_never)]
    expires_at: Option<Ttl>,
}

impl ExpiryArgs {
    pub(super) fn to_ttl(&self) -> Option<Ttl> {
        self.ttl.or(self.expires_at)
    }
}

fn parse_ttl_or_never(text: &str) -> Result<Ttl, String> {
    if text == "never" { Ok(Ttl::Forever) } else { parse_ttl(text).map(Ttl::For) }
}

fn parse_time_or_never(text: &str) -> Result<Ttl, String> {
    if text == "never" {
        return Ok(Ttl::Forever);
    }
    timestamp::parse_wall_time(text).map(Ttl::Until).map_err(|error| format!("{error}, or never"))
}

/// Runs `quorate touch`.
pub(crate) fn run(args: &TouchArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let ttl = args.expiry.to_ttl().ok_or_else(|| UsageError("no expiry; pass --ttl or --expires-at".to_owned()))?;
    let address = args.address.validate()?;
    let touched = connector.with_client(args.timeout, async |client| {
        let touch = client.touch(address.clone(), ttl);
        Ok(if let Some(w) = args.w { touch.w(w) } else { touch }.send().await?)
    })?;
    if args.json {
        output::print_json(&json!({ "touched": touched }))?;
    } else if touched == 0 {
        output::print_stderr(&format!("{address:?} not found"));
    } else {
        output::print(format!("changed the expiry of {} of {address:?}\n", plural(touched, "value")).as_bytes())?;
    }
    Ok(if touched == 0 { CommandOutcome::NotFound } else { CommandOutcome::Success })
}
