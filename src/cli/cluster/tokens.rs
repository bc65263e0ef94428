//! `quorate cluster rotate-tokens`: other keys for the context tokens of all members, while clients write.
//!
//! The order of the steps is [`Rotation`]'s. Every member has to answer before the first change, and to have taken the
//! first step before the second begins: so a member that is away stops the rotation, and never refuses a client.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use quorate_client::Control;
use quorate_pki::Credentials;
use quorate_protocol::version::{Rotation, TokenKeys};
use quorate_protocol::wire::{NodeState, Rekey};

use super::super::connection::block_on;
use super::super::exit_code::Outcome;
use super::super::output;
use super::super::request::timeout;
use super::admin::AdminArgs;

/// Replace the key that context tokens are made with, on all members.
///
/// Nobody notices: contexts that were made with the key before are good until the next rotation. So when a key has
/// leaked (with a node's disk or a backup), run it twice. All members have to answer. Safe to repeat: one that was
/// stopped is finished first, and does not count.
#[derive(Debug, Args)]
pub(super) struct RotateArgs {
    /// The control address of any member, such as 10.0.0.1:7400.
    #[arg(value_name = "ADDR")]
    member: SocketAddr,
    #[command(flatten)]
    admin: AdminArgs,
    /// Time for each answer, such as 5s.
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = timeout)]
    timeout: Duration,
}

/// A member that answers, and the keys that it has.
struct Holder {
    name: String,
    control: Control,
    keys: TokenKeys,
}

/// Runs the subcommand.
pub(super) fn run(args: RotateArgs) -> anyhow::Result<Outcome> {
    let credentials = args.admin.credentials()?;
    block_on(rotate(args.member, &credentials, args.timeout))
}

async fn rotate(member: SocketAddr, credentials: &Credentials, timeout: Duration) -> anyhow::Result<Outcome> {
    let mut holders = greet(member, credentials, timeout).await?;
    let mut report = String::new();
    if rotate_once(&mut holders).await?.resumed {
        writeln!(report, "a rotation was begun before: it was finished first")?;
        // Its key may have leaked since, so it does not count.
        rotate_once(&mut holders).await?;
    }
    for holder in holders {
        writeln!(report, "  {}: makes context tokens with key {}", holder.name, holder.keys.current.id())?;
        holder.control.close().await;
    }
    output::print(report.as_bytes())?;
    Ok(Outcome::Done)
}

/// Finishes the rotation that was begun, or makes one with a new key.
async fn rotate_once(holders: &mut [Holder]) -> anyhow::Result<Rotation> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret).context("the operating system gives no random bytes")?;
    let keys: Vec<TokenKeys> = holders.iter().map(|holder| holder.keys).collect();
    let rotation = Rotation::of(&keys, secret).context("the roster has no members")?;
    for believed in [false, true] {
        for holder in &mut *holders {
            let Some(next) = rotation.next(&holder.keys, believed) else { continue };
            let rekeyed = holder.control.rekey(&Rekey { expected: holder.keys, keys: next }).await;
            rekeyed.with_context(|| {
                format!(
                    "{} did not take its keys; clients are served as before: run the command again when it answers",
                    holder.name
                )
            })?;
            holder.keys = next;
        }
    }
    Ok(rotation)
}

/// A session with every member. Changes nothing.
async fn greet(member: SocketAddr, credentials: &Credentials, timeout: Duration) -> anyhow::Result<Vec<Holder>> {
    let first = Control::dial(credentials, member, timeout).await?;
    let creation = first.state().await?.creation;
    first.close().await;
    let roster = creation.with_context(|| format!("the node at {member} belongs to no cluster yet"))?.roster;
    let (mut holders, mut failures) = (Vec::new(), Vec::new());
    for member in roster.members() {
        let asked = async {
            let control = Control::dial(credentials, member.address, timeout).await?;
            let state: NodeState = control.state().await?;
            let keys = state.creation.context("it belongs to no cluster; repeat `quorate cluster create`")?.token_keys;
            anyhow::Ok(Holder { name: member.name.clone(), control, keys })
        };
        match asked.await {
            Ok(holder) => holders.push(holder),
            Err(error) => failures.push(format!("{}: {error:#}", member.name)),
        }
    }
    ensure!(failures.is_empty(), "nothing was changed, because not every member answers:\n  {}", failures.join("\n  "));
    Ok(holders)
}
