//! `quorate s3`: manages the access keys of the S3 API.

use clap::{Args, Subcommand};
use quorate_client::Client;
use quorate_model::objects::BucketName;
use quorate_protocol::wire::{AccessKey, AccessKeys};
use quorate_server::cluster::key_sync::generate_key;
use serde_json::json;

use super::connection::Connector;
use super::exit_code::{CommandOutcome, UsageError};
use super::output;

/// Manage access keys for the S3 API.
///
/// Nodes that have `[s3] listen` in their configuration serve buckets and objects to S3-compatible clients.
#[derive(Debug, Args)]
pub(crate) struct S3Args {
    #[command(subcommand)]
    command: S3Command,
}

/// The subcommands of `quorate s3`.
#[derive(Debug, Subcommand)]
enum S3Command {
    /// Create, list and revoke access keys.
    ///
    /// Requires an administrator profile.
    Key(S3KeyArgs),
}

/// The arguments of `quorate s3 key`.
#[derive(Debug, Args)]
struct S3KeyArgs {
    #[command(subcommand)]
    command: S3KeyCommand,
}

/// The subcommands of `quorate s3 key`.
#[derive(Debug, Subcommand)]
enum S3KeyCommand {
    /// Create an access key and print its secret, which cannot be shown again.
    Add(S3KeyAddArgs),
    /// List the access keys without their secrets.
    List(S3KeyListArgs),
    /// Revoke an access key permanently.
    Revoke(S3KeyRevokeArgs),
}

/// The arguments of `quorate s3 key add`.
#[derive(Debug, Args)]
struct S3KeyAddArgs {
    /// Name of the access key, such as its user or application.
    #[arg(value_name = "NAME")]
    name: String,
    /// Restrict the key to this bucket.
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<String>,
    /// Allow only reads.
    #[arg(long)]
    read_only: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The arguments of `quorate s3 key list`.
#[derive(Debug, Args)]
struct S3KeyListArgs {
    /// Print one JSON line per access key.
    #[arg(long)]
    json: bool,
}

/// The arguments of `quorate s3 key revoke`.
#[derive(Debug, Args)]
struct S3KeyRevokeArgs {
    /// Name or ID of the access key.
    #[arg(value_name = "NAME")]
    name: String,
}

/// The maximum length of an access key name in bytes. It is limited because names appear in errors and logs.
const NAME_BYTES_MAX: usize = 64;

/// Runs `quorate s3`.
///
/// # Errors
/// Fails if no member accepts the request, or if the name of a new key is invalid or already in use.
pub(crate) fn run(args: &S3Args, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let S3Command::Key(args) = &args.command;
    connector.with_client(None, async |client| match &args.command {
        S3KeyCommand::Add(args) => add(client, args).await,
        S3KeyCommand::List(args) => list(client, args).await,
        S3KeyCommand::Revoke(args) => revoke(client, args).await,
    })
}

async fn add(client: &Client, args: &S3KeyAddArgs) -> anyhow::Result<CommandOutcome> {
    if args.name.is_empty() || args.name.len() > NAME_BYTES_MAX || args.name.chars().any(char::is_control) {
        return Err(UsageError(format!(
            "invalid access key name {:?}; use 1 to {NAME_BYTES_MAX} bytes without control characters",
            args.name
        ))
        .into());
    }
    if let Some(bucket) = &args.bucket {
        BucketName::new(bucket).map_err(|error| UsageError(error.to_string()))?;
    }
    let existing = sync_keys(client, &AccessKeys::default()).await?;
    if existing.iter().any(|(_, key)| key.name == args.name) {
        return Err(
            UsageError(format!("access key {:?} already exists; revoke it or choose another name", args.name)).into()
        );
    }
    let (id, key) = generate_key(&args.name, args.bucket.clone(), args.read_only);
    let secret = key.secret.expose().to_owned();
    sync_keys(client, &AccessKeys::single(id.clone(), key)).await?;
    match args.json {
        true => output::print_json(&json!({ "name": args.name, "access_key": id, "secret_key": secret }))?,
        false => output::print(format!("access key  {id}\nsecret key  {secret}\n").as_bytes())?,
    }
    output::print_stderr("save the secret key now; it cannot be shown again");
    Ok(CommandOutcome::Success)
}

async fn list(client: &Client, args: &S3KeyListArgs) -> anyhow::Result<CommandOutcome> {
    let keys = sync_keys(client, &AccessKeys::default()).await?;
    let line = |(id, key): (&str, &AccessKey)| {
        let AccessKey { name, bucket, read_only, created, .. } = key;
        let created = output::format_time(*created);
        if args.json {
            let key =
                json!({ "name": name, "access_key": id, "bucket": bucket, "read_only": read_only, "created": created });
            return format!("{key}\n");
        }
        let bucket = bucket.as_deref().unwrap_or("all buckets");
        let access = if *read_only { "read-only" } else { "read-write" };
        format!("{id}  {name}  {access}  {bucket}  created {created}\n")
    };
    let lines: Vec<String> = keys.iter().map(line).collect();
    output::print(lines.concat().as_bytes())?;
    Ok(if lines.is_empty() { CommandOutcome::NotFound } else { CommandOutcome::Success })
}

async fn revoke(client: &Client, args: &S3KeyRevokeArgs) -> anyhow::Result<CommandOutcome> {
    let revoked = sync_keys(client, &AccessKeys::default()).await?.revoked(&args.name);
    if revoked.is_empty() {
        output::print_stderr(&format!("access key {:?} not found", args.name));
        return Ok(CommandOutcome::NotFound);
    }
    sync_keys(client, &revoked).await?;
    output::print(format!("revoked {}\n", args.name).as_bytes())?;
    Ok(CommandOutcome::Success)
}

/// Sends S3 access key updates to every cluster member and returns the union of the members' keys. An unreachable
/// member receives the updates from its peers later.
async fn sync_keys(client: &Client, updates: &AccessKeys) -> anyhow::Result<AccessKeys> {
    let (mut keys, mut last_error, mut responses) = (AccessKeys::default(), None, 0);
    for member in client.view().roster.members() {
        let request = async { client.admin(member.id).await?.access_keys(updates.clone()).await };
        match request.await {
            Ok(theirs) => {
                keys = keys.join(theirs);
                responses += 1;
            }
            Err(error) => {
                if !updates.is_empty() {
                    output::print_stderr(&format!(
                        "warning: cannot update {} ({error}); it will receive the change from the other members",
                        member.name
                    ));
                }
                last_error = Some(error);
            }
        }
    }
    match last_error {
        Some(error) if responses == 0 => Err(error.into()),
        _ => Ok(keys),
    }
}
