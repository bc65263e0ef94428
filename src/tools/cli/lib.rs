//! The command-line interface, with one module per subcommand.
//!
//! Arguments are processed in two steps. First, clap parses them into an `...Args` struct. Then a `validate` method
//! checks addresses, contexts and limits before any node is contacted. A failure in either step is a usage error.
//! Library errors are converted to `anyhow` errors only in this crate.
//!
//! | Exit code | Meaning |
//! |---|---|
//! | 0 | Success, or the reader of standard output closed the pipe |
//! | 1 | Failure; the reason is on standard error |
//! | 2 | Usage error |
//! | 3 | The item has siblings, and all of them were printed |
//! | 4 | Not found |
//! | 5 | Quorum not met or outcome unknown; a write may still take effect. A member has not confirmed a revocation |
//! | 6 | Condition failed; for `server`, the data directory is too old to rejoin its cluster |
//! | 7 | `lock` lost its lease and stopped its command, whose exit code it otherwise passes on |
//! | 8 | Access denied |
//! | 9 | The cursor of `watch` has expired |
//! | 78 | `server --detailed-exit-codes` failed in a way that a restart cannot fix |
//!
//! Results go to standard output and diagnostics to standard error. Colors are used only on a terminal, and never if
//! `NO_COLOR` is set.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use quorate_report::{escape, member_status, units};

mod access;
mod audit;
mod backup;
mod bench;
mod build_info;
mod cert;
mod cluster;
mod compact;
mod config;
mod delete;
mod dev;
mod dynamodb;
mod export;
mod generate;
mod get;
mod import;
mod key;
mod lock;
mod probe;
mod put;
mod range;
mod record;
mod register;
mod row;
mod scan;
mod server;
mod set;
mod sim;
mod status;
mod tables;
mod top;
mod touch;
mod trace;
mod watch;

mod address;
mod confirm;
mod connection;
mod diagnostic;
mod empty_arguments;
mod examples;
mod exit_code;
mod help;
mod init_process;
mod input_format;
mod jsonl;
mod log;
mod output;
mod progress_bar;
mod request;
mod signals;
mod text_table;
mod timestamp;

use connection::Connector;
use dynamodb::DynamoDbCommand;
use exit_code::{CommandOutcome, UsageError};

/// A leaderless, replicated key-value store with encrypted connections.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, arg_required_else_help = true, propagate_version = true)]
#[command(
    after_help = "Exit codes: 0 success, 1 failure, 2 usage error, 3 siblings found, 4 not found, 5 quorum not met \
                  or outcome unknown (a write or change may still take effect), 6 condition failed (server: stale data \
                  directory), 7 lock lost, 8 access denied, 9 watch cursor expired."
)]
struct Cli {
    /// Client profile with the node addresses and your certificate. Default: `QUORATE_PROFILE`, then
    /// `./.quorate/client.toml`.
    #[arg(long, global = true, value_name = "PATH")]
    profile: Option<PathBuf>,

    #[command(subcommand)]
    command: Command,
}

/// The top-level commands of `quorate`.
#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::DevArgs),
    Server(server::ServerArgs),
    Probe(probe::ProbeArgs),
    Sim(sim::SimArgs),
    Put(put::PutArgs),
    Get(get::GetArgs),
    Touch(touch::TouchArgs),
    Add(register::AddArgs),
    Resolve(register::ResolveArgs),
    Range(range::RangeArgs),
    Watch(watch::WatchArgs),
    Keys(scan::KeysArgs),
    Scan(scan::ScanArgs),
    #[command(subcommand)]
    Set(set::SetCommand),
    #[command(subcommand)]
    Record(record::RecordCommand),
    #[command(subcommand)]
    Row(row::RowCommand),
    Lock(lock::LockArgs),
    #[command(subcommand)]
    Access(access::AccessCommand),
    #[command(subcommand)]
    Quota(access::quota::QuotaCommand),
    Delete(delete::DeleteArgs),
    Status(status::StatusArgs),
    Top(top::TopArgs),
    Trace(trace::TraceArgs),
    #[command(subcommand)]
    Key(key::KeyCommand),
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    #[command(subcommand)]
    Table(tables::TableCommand),
    #[command(subcommand)]
    Dynamodb(DynamoDbCommand),
    Compact(compact::CompactArgs),
    Audit(audit::AuditArgs),
    Backup(backup::BackupArgs),
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Cert(cert::CertArgs),
    #[command(subcommand)]
    Config(config::ConfigCommand),
    Man(generate::ManArgs),
    Completions(generate::CompletionsArgs),
    Openapi(generate::OpenapiArgs),
}

impl Command {
    /// Returns the argument that selects the cluster or node of a command that reads no profile.
    const fn profile_alternative(&self) -> Option<&'static str> {
        match self {
            Self::Dev(_) => Some("--dir"),
            Self::Server(_) => Some("--config"),
            Self::Probe(_) => Some("HOST:PORT"),
            Self::Dynamodb(DynamoDbCommand::Import(_) | DynamoDbCommand::Export(_)) => Some("--endpoint-url"),
            _ => None,
        }
    }
}

/// Parses the process arguments, runs the selected command and returns its exit code.
pub fn run() -> ExitCode {
    let mut definition = command();
    let matches = definition.try_get_matches_from_mut(std::env::args_os());
    let (cli, matches) = match matches.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches))) {
        Ok(parsed) => parsed,
        // The message quotes the arguments.
        Err(error) if error.use_stderr() => {
            output::print_stderr(diagnostic::usage_text(error).trim_end());
            return exit_code::EXIT_USAGE.into();
        }
        Err(help) => {
            // clap reports `--help` as an error, but prints it to standard output. A closed pipe is ignored.
            help.print().unwrap_or_default();
            if help.kind() == clap::error::ErrorKind::DisplayVersion
                && let Some(warning) = build_info::deployment_warning()
            {
                output::print_stderr(&format!("warning: {warning}"));
            }
            return ExitCode::SUCCESS;
        }
    };
    let result = match empty_arguments::reject(&definition, &matches) {
        Err(error) => Err(error.into()),
        Ok(()) if std::process::id() == 1 => connection::block_on(init_process::run()),
        Ok(()) => dispatch(cli),
    };
    let code = match result {
        Ok(outcome) => outcome.into(),
        Err(error) if exit_code::is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output::print_error(&error);
            exit_code::exit_code_for(&error).into()
        }
    };
    quorate_server::log_queue::flush();
    code
}

/// Returns the clap definition of all commands, including the examples and the grouped command list.
#[must_use]
pub fn command() -> clap::Command {
    help::group_commands(examples::attach(Cli::command()))
}

fn dispatch(cli: Cli) -> anyhow::Result<CommandOutcome> {
    if cli.profile.is_some()
        && let Some(remedy) = cli.command.profile_alternative()
    {
        return Err(UsageError(format!("--profile does not apply to this command; omit it, and use {remedy}")).into());
    }
    let connector = Connector::new(cli.profile);
    match cli.command {
        Command::Put(args) => put::run(&args, &connector),
        Command::Get(args) => get::run(&args, &connector),
        Command::Touch(args) => touch::run(&args, &connector),
        Command::Add(args) => register::add(&args, &connector),
        Command::Resolve(args) => register::resolve(&args, &connector),
        Command::Range(args) => range::run(&args, &connector),
        Command::Watch(args) => watch::run(&args, &connector),
        Command::Keys(args) => scan::keys(&args, &connector),
        Command::Scan(args) => scan::items(&args, &connector),
        Command::Set(args) => set::run(&args, &connector),
        Command::Record(args) => record::run(&args, &connector),
        Command::Row(args) => row::run(&args, &connector),
        Command::Lock(args) => lock::run(&args, &connector),
        Command::Access(args) => access::run(args, &connector),
        Command::Quota(args) => access::quota::run(args, &connector),
        Command::Delete(args) => delete::run(&args, &connector),
        Command::Status(args) => status::run(&args, &connector),
        Command::Top(args) => top::run(&args, &connector),
        Command::Trace(args) => trace::run(&args, &connector),
        Command::Key(args) => key::run(&args, &connector),
        Command::Bench(args) => bench::run(&args, &connector),
        Command::Cluster(args) => cluster::run(args, &connector),
        Command::Table(args) => tables::run(&args, &connector),
        Command::Dynamodb(args) => dynamodb::run(args, &connector),
        Command::Compact(args) => compact::run(&args, &connector),
        Command::Audit(args) => audit::run(&args, &connector),
        Command::Backup(args) => backup::run(&args, &connector),
        Command::Import(args) => import::run(&args, &connector),
        Command::Export(args) => export::run(args, &connector),
        Command::Dev(args) => dev::run(args),
        Command::Server(args) => server::run(&args).map(|()| CommandOutcome::Success),
        Command::Probe(args) => probe::run(&args).map(|()| CommandOutcome::Success),
        Command::Sim(args) => sim::run(args).map(|()| CommandOutcome::Success),
        Command::Cert(args) => cert::run(args).map(|()| CommandOutcome::Success),
        Command::Config(args) => config::run(args).map(|()| CommandOutcome::Success),
        Command::Man(args) => generate::write_man(&args, command()).map(|()| CommandOutcome::Success),
        Command::Openapi(args) => generate::print_openapi(&args).map(|()| CommandOutcome::Success),
        Command::Completions(args) => generate::print_completions(&args, command()).map(|()| CommandOutcome::Success),
    }
}

#[cfg(test)]
mod tests;
