//! `quorate cluster rotate-tokens`: replaces the context token key on all members without downtime.
//!
//! [`KeyRotation`] defines the steps. Every member must respond before the first step, and must complete it before the
//! second starts. An unreachable member therefore stops the rotation, and no member ever rejects a valid token.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use quorate_client::AdminClient;
use quorate_pki::Credentials;
use quorate_protocol::types::HostPort;
use quorate_protocol::version::{KeyRotation, TokenKeys};
use quorate_protocol::wire::{NodeState, RekeyRequest};

use super::super::connection::block_on;
use super::super::exit_code::CommandOutcome;
use super::super::output;
use super::super::request::parse_timeout;
use super::admin::AdminArgs;
use super::members::{ALL_MEMBERS_REMEDY, Members};

/// Rotate the key that authenticates context tokens and sessions.
///
/// One rotation affects no client, because the tokens and sessions from the previous key remain valid until the next
/// one. If a key has leaked, for example with a disk, rotate twice. All members must be reachable. After an
/// interruption, the command completes that rotation and then performs a new one, which ends the older sessions.
#[derive(Debug, Args)]
pub(crate) struct RotateTokensArgs {
    /// Control address of any member, such as 10.0.0.1:7400.
    #[arg(value_name = "ADDR")]
    member: HostPort,
    #[command(flatten)]
    admin: AdminArgs,
    /// Timeout for each request, such as 5s.
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

/// The keys with which one cluster member signs causal context tokens, and the connection used to rotate them.
struct MemberKeys {
    name: String,
    control: AdminClient,
    keys: TokenKeys,
}

/// Runs `quorate cluster rotate-tokens`.
pub(super) fn run(args: RotateTokensArgs) -> anyhow::Result<CommandOutcome> {
    let credentials = args.admin.credentials()?;
    block_on(rotate(args.member, &credentials, args.timeout))
}

async fn rotate(member: HostPort, credentials: &Credentials, timeout: Duration) -> anyhow::Result<CommandOutcome> {
    let mut members = connect_all(member, credentials, timeout).await?;
    let mut report = String::new();
    if rotate_once(&mut members).await?.resumed {
        writeln!(report, "completed an interrupted rotation first")?;
        // The key of the interrupted rotation may have leaked since, so rotate again.
        rotate_once(&mut members).await?;
    }
    for entry in members {
        writeln!(report, "  {}: issues context tokens with key {}", entry.name, entry.keys.current.id())?;
        entry.control.close().await;
    }
    output::print(report.as_bytes())?;
    Ok(CommandOutcome::Success)
}

/// Replaces the secret key that authenticates causal context tokens with a random one on all members. If an earlier key
/// rotation was interrupted, completes that rotation instead.
async fn rotate_once(members: &mut [MemberKeys]) -> anyhow::Result<KeyRotation> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret).context("failed to generate a random token key")?;
    let keys: Vec<TokenKeys> = members.iter().map(|member| member.keys).collect();
    let rotation = KeyRotation::plan(&keys, secret).context("the cluster has no members")?;
    for all_have_key in [false, true] {
        for member in &mut *members {
            let Some(next) = rotation.next(&member.keys, all_have_key) else { continue };
            let rekeyed = member.control.rekey(&RekeyRequest { expected: member.keys, keys: next }).await;
            rekeyed.with_context(|| format!("the rotation stopped at {}; run the command again", member.name))?;
            member.keys = next;
        }
    }
    Ok(rotation)
}

/// Connects to every member of the cluster and reads its keys for authenticating causal context tokens.
async fn connect_all(
    member: HostPort,
    credentials: &Credentials,
    timeout: Duration,
) -> anyhow::Result<Vec<MemberKeys>> {
    let first = AdminClient::connect(credentials, &member, timeout).await?;
    let all = Members::fetch(&first, timeout).await?;
    first.close().await;
    let mut members = Vec::new();
    let mut failures = Vec::new();
    for member in all.metadata.registry().members() {
        let request = async {
            let control = all.connect_for_change(member).await?;
            let state: NodeState = control.state().await?;
            let keys =
                state.spec.context("the node has not joined the cluster; its /readyz gives the reason")?.token_keys;
            anyhow::Ok(MemberKeys { name: member.name.clone(), control, keys })
        };
        match request.await {
            Ok(entry) => members.push(entry),
            Err(error) => failures.push(format!("{}: {}", member.name, output::error_text(&error))),
        }
    }
    ensure!(
        failures.is_empty(),
        "cannot reach all members; nothing was changed:\n  {}\n{ALL_MEMBERS_REMEDY}",
        failures.join("\n  ")
    );
    Ok(members)
}
