//! `quorate access`: manages grants, bearer tokens, access keys, web identities and the revocation of certificates.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use quorate_client::PolicySession;
use quorate_pki::secrets::{generate_access_key, generate_token, hash_token};
use quorate_protocol::access::{
    AccessKey, AccessLevel, AccessPolicy, AccessSecret, Credential, CredentialKind, Principal, ResourcePattern,
    Verifier,
};
use quorate_protocol::types::WallTime;
use quorate_protocol::types::limits::TTL_MAX;
use serde_json::{Value as Json, json};

use super::cluster::MemberArgs;
use super::connection::Connector;
use super::exit_code::CommandOutcome;
use super::output::{self, Colors};
use super::text_table::{TableCell, TableColumn, TextTable};

mod certificates;
pub(super) mod quota;
pub(super) mod session;
mod web_identity;

/// Manage grants, tokens, access keys and web identities.
///
/// A principal is the name of a client certificate, token or key. It can use only the tables, buckets and DynamoDB
/// tables that it has been granted. These commands require an administrator certificate.
#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// Give a principal access to tables, buckets, folders or DynamoDB tables.
    ///
    /// Replaces the level of an existing grant on the same resource. If several grants match a request, the highest
    /// level applies.
    Grant {
        /// Name of the principal, or * for every authenticated client.
        principal: Principal,
        /// Level: read, write (includes read) or admin (also table settings, drop and restore, and creating,
        /// changing and deleting DynamoDB tables).
        level: AccessLevel,
        /// Resources, as table:NAME, bucket:NAME or dynamodb:NAME. A trailing * matches any suffix. A folder of one
        /// bucket is `'bucket:lake/raw/*'`, and applies only to the S3 API. The resource `metrics` shows all names in
        /// the metrics, and no data.
        #[arg(value_name = "RESOURCE", required = true)]
        patterns: Vec<ResourcePattern>,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Revoke grants, with immediate effect on open connections.
    ///
    /// Exits with 4 if a grant does not exist, and with 5 if a member that is not out has not confirmed the revocation.
    Revoke {
        /// Name of the principal.
        principal: Principal,
        /// Resources, exactly as `quorate access list` shows them.
        #[arg(value_name = "RESOURCE", required = true)]
        patterns: Vec<ResourcePattern>,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// List the grants.
    List(ListArgs),
    /// Create, list and revoke access keys for the S3 and DynamoDB APIs.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Create, list and revoke bearer tokens for the HTTP API.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Add, list and revoke the issuers of OIDC tokens, such as Kubernetes or a CI service.
    #[command(subcommand)]
    Issuer(web_identity::IssuerCommand),
    /// Add, list and revoke the rules that map the subjects of OIDC tokens to principals.
    #[command(subcommand)]
    Trust(web_identity::TrustCommand),
    /// Revoke certificates, and list the revocations.
    #[command(subcommand)]
    Cert(certificates::CertCommand),
}

/// The subcommands of `quorate access key`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create an access key and print its secret, which is not shown again.
    ///
    /// With --access-key and --secret-file, adds that key instead of a random one. Repeating the command changes
    /// nothing. It fails if the ID has another principal or secret, has expired or was revoked.
    Add {
        #[command(flatten)]
        key: AccessKeyArgs,
        #[command(flatten)]
        args: AddArgs,
    },
    /// List the access keys without their secrets, including expired ones.
    List(ListArgs),
    /// Revoke an access key permanently.
    Revoke(RevokeArgs),
}

/// The subcommands of `quorate access token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    Add {
        #[command(flatten)]
        args: AddArgs,
    },
    /// List the IDs of the tokens, including expired ones.
    List(ListArgs),
    /// Revoke a token permanently.
    Revoke(RevokeArgs),
}

/// The arguments for creating a credential.
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Name of the principal whose grants apply.
    #[arg(value_parser = parse_named_principal)]
    principal: Principal,
    /// Lifetime, such as 90d. Default: until it is revoked.
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
    expires: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

impl AddArgs {
    /// Returns the expiry time of a credential that is created at `now`.
    fn expiry(&self, now: WallTime) -> Option<WallTime> {
        let millis = u64::try_from(self.expires?.as_millis()).expect("a lifetime is at most 10 years");
        Some(WallTime::from_millis(now.as_millis() + millis))
    }

    /// Returns an access key of the principal that is created now.
    fn new_key(&self, secret: AccessSecret, created: WallTime) -> Credential {
        Credential { principal: self.principal.clone(), created, verifier: Verifier::key(secret, self.expiry(created)) }
    }
}

/// The arguments with which an operator chooses an access key.
#[derive(Debug, Args)]
pub(super) struct AccessKeyArgs {
    /// ID of the access key, 3 to 128 characters. Default: a random ID and secret.
    #[arg(long, value_name = "ID", requires = "secret_file")]
    access_key: Option<String>,
    /// File with the secret of --access-key, 8 to 128 characters, or - for standard input.
    #[arg(long, value_name = "FILE", requires = "access_key")]
    secret_file: Option<PathBuf>,
}

impl AccessKeyArgs {
    /// Reads and validates the key, if one was given.
    pub(super) fn read(self) -> anyhow::Result<Option<AccessKey>> {
        let Some((id, path)) = self.access_key.zip(self.secret_file) else { return Ok(None) };
        Ok(Some(AccessKey::new(id, read_secret(&path)?)?))
    }
}

/// Reads the file of `--secret-file`.
pub(super) fn read_secret(path: &Path) -> anyhow::Result<AccessSecret> {
    /// More than any valid secret, so that a wrong file is rejected without being read to its end.
    const READ_BYTES_MAX: u64 = 1024;
    // The path is not repeated, because it may be a secret that was passed by mistake.
    let bytes = read_start(path, READ_BYTES_MAX).context("cannot read --secret-file")?;
    let text = quorate_pki::text::decode(&bytes).context("cannot read --secret-file")?;
    Ok(AccessSecret::new(text.trim().to_owned()))
}

/// Reads at most `bytes_max` of a file, or of standard input if the path is `-`.
fn read_start(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match path.to_str() {
        Some("-") => io::stdin().take(bytes_max).read_to_end(&mut bytes)?,
        _ => File::open(path)?.take(bytes_max).read_to_end(&mut bytes)?,
    };
    Ok(bytes)
}

/// The arguments for listing grants or credentials.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Show only the entries that apply to this principal.
    principal: Option<Principal>,
    /// Print one JSON line per entry.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// The arguments for revoking a credential.
#[derive(Debug, Args)]
pub(crate) struct RevokeArgs {
    /// ID, as the list command shows it.
    id: String,
    #[command(flatten)]
    member: MemberArgs,
}

fn parse_named_principal(text: &str) -> anyhow::Result<Principal> {
    quorate_pki::identity::check_name(text)?;
    Ok(text.parse()?)
}

fn parse_lifetime(text: &str) -> anyhow::Result<Duration> {
    let lifetime = quorate_config::parse_duration(text)?;
    anyhow::ensure!((Duration::from_millis(1)..=TTL_MAX).contains(&lifetime), "use 1 ms to 10 years");
    Ok(lifetime)
}

/// Runs `quorate access`.
pub(crate) fn run(command: AccessCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    use CredentialKind::{Key, Token};
    match command {
        AccessCommand::Grant { principal, level, patterns, member } => {
            session::run(&member, connector, async |session| {
                set_level(session, &principal, &patterns, Some(level)).await
            })
        }
        AccessCommand::Revoke { principal, patterns, member } => {
            session::run(&member, connector, async |session| set_level(session, &principal, &patterns, None).await)
        }
        AccessCommand::List(args) => list(args, connector, &["PRINCIPAL", "LEVEL", "RESOURCE"], |policy| {
            let rows = policy.grants().map(|(principal, pattern, level)| {
                json!({ "principal": principal, "level": level.to_string(), "resource": pattern })
            });
            rows.collect()
        }),
        AccessCommand::Key(KeyCommand::Add { key, args }) => match key.read()? {
            Some(key) => add_chosen_key(&key, &args, connector),
            None => add_random_key(&args, connector),
        },
        AccessCommand::Key(KeyCommand::List(args)) => list_credentials(Key, args, connector),
        AccessCommand::Key(KeyCommand::Revoke(args)) => revoke_credential(Key, args, connector),
        AccessCommand::Token(TokenCommand::Add { args }) => add_token(&args, connector),
        AccessCommand::Token(TokenCommand::List(args)) => list_credentials(Token, args, connector),
        AccessCommand::Token(TokenCommand::Revoke(args)) => revoke_credential(Token, args, connector),
        AccessCommand::Issuer(command) => web_identity::run_issuer(command, connector),
        AccessCommand::Trust(command) => web_identity::run_trust(command, connector),
        AccessCommand::Cert(command) => certificates::run(command, connector),
    }
}

/// Sets the level of grants, or revokes them if `level` is `None`.
async fn set_level(
    session: &mut PolicySession,
    principal: &Principal,
    patterns: &[ResourcePattern],
    level: Option<AccessLevel>,
) -> anyhow::Result<CommandOutcome> {
    let policy = session.policy();
    if level.is_none()
        && let Some(missing) = patterns.iter().find(|pattern| policy.level(principal, pattern).is_none())
    {
        output::print_stderr(&format!(
            "error: {principal} has no grant on {missing}; nothing was changed; see `quorate access list`"
        ));
        warn_of_higher_grants(policy, principal, missing, level);
        return Ok(CommandOutcome::NotFound);
    }
    let is_reduction = patterns.iter().any(|pattern| level < policy.level(principal, pattern));
    let change = policy.grant_change(principal, patterns, level, session.now());
    session.apply(&change).await?;
    for pattern in patterns {
        anyhow::ensure!(
            session.policy().level(principal, pattern) == level,
            "the grant of {principal} on {pattern} was changed concurrently; check `quorate access list` and retry"
        );
        let line = match level {
            Some(level) => format!("granted {principal} {level} {pattern}\n"),
            None => format!("revoked {principal} {pattern}\n"),
        };
        output::print(line.as_bytes())?;
        if is_reduction {
            warn_of_higher_grants(session.policy(), principal, pattern, level);
        }
    }
    Ok(if is_reduction { session::confirmed_outcome(session) } else { CommandOutcome::Success })
}

/// Prints the grants that give `principal` more than `level` on a resource that matches `pattern`.
fn warn_of_higher_grants(
    policy: &AccessPolicy,
    principal: &Principal,
    pattern: &ResourcePattern,
    level: Option<AccessLevel>,
) {
    for (holder, other, granted) in policy.grants() {
        if (holder == principal || holder.is_wildcard()) && other.overlaps(pattern) && Some(granted) > level {
            output::print_stderr(&format!(
                "warning: {principal} still has {granted} access through the grant `{holder} {granted} {other}`"
            ));
        }
    }
}

fn add_chosen_key(key: &AccessKey, args: &AddArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let id = key.id();
    AccessKey::check_strength(id, key.secret())?;
    let principal = args.principal.clone();
    let json = args.json;
    session::run(&args.member, connector, async |session| {
        let credential = args.new_key(key.secret().clone(), session.now());
        let created = session.policy().find_key(&principal, key, credential.created)?.is_none();
        if created {
            session.apply(&AccessPolicy::new_credential(id.to_owned(), credential.clone())).await?;
        }
        let stored = session.policy().find_key(&principal, key, credential.created);
        let expires = stored.context("the key was changed concurrently")?.and_then(Credential::expires);
        anyhow::ensure!(
            // Repeating a command asks for a later expiry than the first run did.
            expires.is_some() == credential.expires().is_some() && expires <= credential.expires(),
            "this access key already exists, and its expiry cannot be changed; add a key with a new ID"
        );
        let text = match (json, created) {
            (true, _) => {
                let expires = expires.map(output::format_time);
                json!({ "principal": principal, "access_key": id, "created": created, "expires": expires }).to_string()
            }
            (false, true) => format!("created key {id}"),
            (false, false) => format!("key {id} already exists with this principal and secret"),
        };
        output::print(format!("{text}\n").as_bytes())?;
        warn_of_missing_grants(session.policy(), &principal);
        Ok(CommandOutcome::Success)
    })
}

fn warn_of_missing_grants(policy: &AccessPolicy, principal: &Principal) {
    if !policy.grants().any(|(holder, ..)| holder == principal || holder.is_wildcard()) {
        output::print_stderr(&format!("{principal} has no grants yet; add them with `quorate access grant`"));
    }
}

fn add_random_key(args: &AddArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let (id, secret) = generate_access_key()?;
    add_credential(args, connector, |now| {
        let credential = args.new_key(secret.clone(), now);
        let expires = credential.expires().map(output::format_time);
        let secret = secret.expose();
        let text = match args.json {
            true => json!({ "principal": args.principal, "access_key": id, "secret_key": secret, "expires": expires })
                .to_string(),
            false => format!("access key  {id}\nsecret key  {secret}"),
        };
        (AccessPolicy::new_credential(id, credential), text)
    })
}

fn add_token(args: &AddArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let token = generate_token()?;
    let hash = hash_token(token.expose());
    let text = match args.json {
        true => json!({ "principal": args.principal, "id": hash.id(), "token": token.expose() }).to_string(),
        false => token.expose().to_owned(),
    };
    let change = |now| AccessPolicy::new_token(args.principal.clone(), hash, now, args.expiry(now));
    add_credential(args, connector, |now| (change(now), text))
}

/// Adds a credential. Given the cluster's time, `create` returns the change and the text that shows the secret.
fn add_credential(
    AddArgs { principal, member, .. }: &AddArgs,
    connector: &Connector,
    create: impl FnOnce(WallTime) -> (AccessPolicy, String),
) -> anyhow::Result<CommandOutcome> {
    session::run(member, connector, async |session| {
        let (change, secret_text) = create(session.now());
        session.apply(&change).await?;
        output::print(format!("{secret_text}\n").as_bytes())?;
        for (id, _) in change.credentials() {
            let kind = CredentialKind::of_id(id).as_str();
            output::print_stderr(&format!("created {kind} {id}; save the secret now, because it is not shown again"));
        }
        warn_of_missing_grants(session.policy(), principal);
        Ok(CommandOutcome::Success)
    })
}

fn revoke_credential(
    kind: CredentialKind,
    RevokeArgs { id, member }: RevokeArgs,
    connector: &Connector,
) -> anyhow::Result<CommandOutcome> {
    session::run(&member, connector, async |session| {
        let command = kind.as_str();
        let noun = if kind == CredentialKind::Trust { "trust rule" } else { command };
        if CredentialKind::of_id(&id) != kind || session.policy().credentials().all(|(other, _)| other != id) {
            // The argument is not repeated, because it may be a secret that was passed by mistake.
            output::print_stderr(&format!(
                "error: no {noun} has this ID; nothing was changed; see `quorate access {command} list`"
            ));
            return Ok(CommandOutcome::NotFound);
        }
        session.apply(&AccessPolicy::credential_revocation(id.clone())).await?;
        output::print(format!("revoked {noun} {id}\n").as_bytes())?;
        Ok(session::confirmed_outcome(session))
    })
}

fn list_credentials(kind: CredentialKind, args: ListArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    list(args, connector, &["ID", "PRINCIPAL", "CREATED", "EXPIRES"], |policy| {
        let rows = policy.credentials().filter(|(id, _)| CredentialKind::of_id(id) == kind).map(|(id, credential)| {
            json!({
                "id": id,
                "principal": credential.principal,
                "created": output::format_time(credential.created),
                "expires": credential.expires().map(output::format_time),
            })
        });
        rows.collect()
    })
}

/// Prints the entries of the policy that `rows` selects.
fn list(
    ListArgs { principal, json, member }: ListArgs,
    connector: &Connector,
    headers: &[&'static str],
    rows: impl FnOnce(&AccessPolicy) -> Vec<Json>,
) -> anyhow::Result<CommandOutcome> {
    let mut rows = session::run(&member, connector, async |session| Ok(rows(session.policy())))?;
    if let Some(principal) = principal {
        rows.retain(|row| row["principal"] == principal.as_str() || row["principal"] == "*");
    }
    print_rows(&rows, headers, json)
}

/// Prints rows as JSON lines or as a table. Each row has the lower-case `headers` as its fields.
fn print_rows(rows: &[Json], headers: &[&'static str], json: bool) -> anyhow::Result<CommandOutcome> {
    if rows.is_empty() {
        output::print_stderr("found no entries");
        return Ok(CommandOutcome::Success);
    }
    let lines = if json {
        rows.iter().map(Json::to_string).collect()
    } else {
        let columns: Vec<_> = headers.iter().map(|header| TableColumn::text(header, 0)).collect();
        let cell = |field: &Json| field.as_str().map_or_else(TableCell::none, TableCell::new);
        let cells = rows.iter().map(|row| headers.iter().map(|header| cell(&row[header.to_lowercase()])).collect());
        // Never truncated, because other commands take these fields as arguments.
        TextTable::new(&columns, cells.collect()).render(None, Colors::for_stdout()).0
    };
    output::print((lines.join("\n") + "\n").as_bytes())?;
    Ok(CommandOutcome::Success)
}
