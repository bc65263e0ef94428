//! `quorate quota`: sets, removes and lists storage quotas and rate quotas.

use clap::{Args, Subcommand};
use quorate_config::ByteSize;
use quorate_model::objects::BucketName;
use quorate_protocol::access::{AccessPolicy, QuotaStatus, QuotaSubject};
use quorate_report::quotas::{COLUMNS, amount, quota_row};
use serde_json::json;

use super::session;
use crate::cluster::MemberArgs;
use crate::connection::Connector;
use crate::exit_code::{CommandOutcome, UsageError};
use crate::output::{self, Colors};
use crate::text_table::TextTable;

/// Limit the size of tables and buckets, and request rates.
///
/// A storage quota limits the bytes in a table, bucket or DynamoDB table, before replication. A rate quota limits the
/// requests per second of a principal, on all nodes together. These commands require an administrator certificate.
#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Set or replace a quota.
    ///
    /// The table, bucket or principal need not exist yet. A storage quota below the usage deletes nothing, but refuses
    /// all writes except deletes.
    ///
    /// A pattern such as `bucket:data-*` limits the sum of the matching buckets. A bucket counts only toward its own
    /// quota, or else toward the longest pattern.
    Set {
        /// Subject, as table:NAME, bucket:NAME, bucket:PREFIX*, dynamodb:NAME or principal:NAME.
        subject: QuotaSubject,
        /// Size such as 10GiB, or for a principal, requests per second such as 500.
        limit: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove a quota.
    ///
    /// Exits with 4 if the quota does not exist.
    Remove {
        /// Subject, exactly as `quorate quota list` shows it.
        subject: QuotaSubject,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the quotas and their usage.
    List {
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// The arguments of every subcommand.
#[derive(Debug, Args)]
pub(crate) struct CommonArgs {
    /// Print one JSON line per quota.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Runs `quorate quota`.
pub(crate) fn run(command: QuotaCommand, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    match command {
        QuotaCommand::Set { subject, limit, common } => {
            change(&subject, Some(parse_limit(&subject, &limit)?), common, connector)
        }
        QuotaCommand::Remove { subject, common } => change(&subject, None, common, connector),
        QuotaCommand::List { common } => list(common, connector),
    }
}

fn parse_limit(subject: &QuotaSubject, text: &str) -> Result<u64, UsageError> {
    if let QuotaSubject::Bucket(name) = subject {
        BucketName::new(name).map_err(|error| UsageError::for_argument("SUBJECT", &error))?;
    }
    // A name has at least three characters, and ends in a letter or digit.
    if let QuotaSubject::BucketPattern(prefix) = subject
        && ["", "a", "aaa"].iter().all(|end| BucketName::new(&format!("{prefix}{end}")).is_err())
    {
        let problem = format!("{subject} matches no valid bucket name; use the start of a name, followed by *");
        return Err(UsageError::for_argument("SUBJECT", &problem));
    }
    if !subject.is_rate() {
        return text.parse().map(ByteSize::as_bytes).map_err(|error| UsageError::for_argument("LIMIT", &error));
    }
    let rate = text.strip_suffix("/s").unwrap_or(text).parse().ok().filter(|rate| *rate > 0);
    rate.ok_or_else(|| UsageError::for_argument("LIMIT", &"use a whole number of requests per second, at least 1"))
}

/// Sets a quota, or removes it if `limit` is `None`.
fn change(
    subject: &QuotaSubject,
    limit: Option<u64>,
    CommonArgs { json, member }: CommonArgs,
    connector: &Connector,
) -> anyhow::Result<CommandOutcome> {
    session::run(&member, connector, async |session| {
        let quotas = session.policy().quotas();
        if limit.is_none() && quotas.limit(subject).is_none() {
            output::print_stderr(&format!("error: {subject} has no quota; see `quorate quota list`"));
            return Ok(CommandOutcome::NotFound);
        }
        let change = AccessPolicy::default().with_quotas(quotas.change(subject, limit, session.now()));
        session.apply(&change).await?;
        anyhow::ensure!(
            session.policy().quotas().limit(subject) == limit,
            "the quota of {subject} was changed concurrently; check `quorate quota list` and retry"
        );
        let line = match limit {
            _ if json => json!({ "subject": subject, "limit": limit, "unit": subject.unit() }).to_string(),
            Some(limit) => format!("set the quota of {subject} to {}", amount(subject, limit)),
            None => format!("removed the quota of {subject}"),
        };
        output::print((line + "\n").as_bytes())?;
        Ok(CommandOutcome::Success)
    })
}

fn list(CommonArgs { json, member }: CommonArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let quotas = session::run(&member, connector, async |session| Ok(session.quota_usage().await?))?;
    if quotas.is_empty() {
        output::print_stderr("found no quotas");
        return Ok(CommandOutcome::Success);
    }
    let to_json = |QuotaStatus { subject, limit, usage, age, .. }: &QuotaStatus| {
        let age_ms = usage.and_then(|_| u64::try_from(age.as_millis()).ok());
        json!({ "subject": subject, "limit": limit, "unit": subject.unit(), "usage": usage, "age_ms": age_ms })
    };
    let lines: Vec<String> = match json {
        true => quotas.iter().map(|quota| to_json(quota).to_string()).collect(),
        false => TextTable::new(&COLUMNS, quotas.iter().map(quota_row).collect()).render(None, Colors::for_stdout()).0,
    };
    output::print((lines.join("\n") + "\n").as_bytes())?;
    Ok(CommandOutcome::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_must_be_the_start_of_a_valid_bucket_name() {
        let is_accepted = |prefix: &str| parse_limit(&QuotaSubject::BucketPattern(prefix.to_owned()), "1KiB").is_ok();
        assert_eq!(["", "a", "data-", "10.0.0.1", "a".repeat(63).as_str()].map(is_accepted), [true; 5]);
        assert_eq!(["-", "a..", "a".repeat(64).as_str()].map(is_accepted), [false; 3]);
    }
}
