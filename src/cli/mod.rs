//! The command line: one subcommand a file. The only place besides `main.rs` where errors become `anyhow`.
//!
//! Arguments are taken in two steps. `..Args` is what was typed, parsed by clap and nothing else; `validate` turns it
//! into a plan whose addresses, contexts and limits are facts, before anything is contacted. What clap or `validate`
//! refuse is a usage error.
//!
//! | exit code | meaning |
//! |---|---|
//! | 0 | done; also when the reader of our output has gone |
//! | 1 | not done, and why is on standard error |
//! | 2 | usage |
//! | 3 | `get` found siblings, and printed each |
//! | 4 | `get` found nothing |
//! | 5 | fewer replicas answered than were asked for; a write may still surface |
//! | 6 | `server` has a data directory that is too old to rejoin its cluster |
//!
//! What was asked for goes to standard output, everything else to standard error. Colours only on terminals, and not
//! with `NO_COLOR`.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

mod bench;
mod cert;
mod cluster;
mod config;
mod delete;
mod dev;
mod export;
mod generate;
mod get;
mod import;
mod key;
mod keys;
mod object;
mod put;
mod range;
mod record;
mod row;
mod s3;
mod server;
mod set;
mod sim;
mod status;
mod tables;
mod top;

mod address;
mod confirm;
mod connection;
mod escape;
mod examples;
mod exit_code;
mod jsonl;
mod log;
mod member_status;
mod output;
mod progress_bar;
mod request;
mod text_table;
mod units;

use connection::Connector;
use exit_code::CommandOutcome;

/// A leaderless, encrypted, replicated key-value cluster.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, arg_required_else_help = true, propagate_version = true)]
#[command(after_help = "Exit codes: 0 done, 1 failed, 2 usage, 3 get found siblings, 4 get found nothing, \
                        5 quorum not met (a write may still surface), 6 stale data directory.")]
struct Cli {
    /// Client profile: where the cluster is and who you are there. Else `QUORATE_PROFILE`, else
    /// `./.quorate/client.toml`.
    #[arg(long, global = true, value_name = "PATH")]
    profile: Option<PathBuf>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::DevArgs),
    Server(server::ServerArgs),
    Sim(sim::SimArgs),
    Put(put::PutArgs),
    Get(get::GetArgs),
    Range(range::RangeArgs),
    Keys(keys::KeysArgs),
    Values(set::ValuesArgs),
    Record(record::RecordArgs),
    Cells(row::CellsArgs),
    Object(object::ObjectArgs),
    S3(s3::S3Args),
    Delete(delete::DeleteArgs),
    Status(status::StatusArgs),
    Top(top::TopArgs),
    Key(key::KeyArgs),
    Bench(bench::BenchArgs),
    Cluster(cluster::ClusterArgs),
    Table(tables::TableArgs),
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Cert(cert::CertArgs),
    Config(config::ConfigArgs),
    Man(generate::ManArgs),
    Completions(generate::CompletionsArgs),
    Openapi(generate::OpenapiArgs),
}

/// Runs the program's command line.
#[must_use]
pub(crate) fn run() -> ExitCode {
    let parsed = command().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches));
    let cli = match parsed {
        Ok(cli) => cli,
        Err(error) => {
            // Help goes to standard output and is success; a closed pipe is nobody's fault.
            error.print().unwrap_or_default();
            return if error.use_stderr() { exit_code::EXIT_USAGE.into() } else { ExitCode::SUCCESS };
        }
    };
    match dispatch(cli) {
        Ok(outcome) => outcome.into(),
        Err(error) if exit_code::is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            writeln!(io::stderr(), "error: {error:#}").unwrap_or_default();
            exit_code::exit_code_for(&error).into()
        }
    }
}

/// The definitions of all arguments, with examples.
fn command() -> clap::Command {
    examples::attach(Cli::command())
}

fn dispatch(cli: Cli) -> anyhow::Result<CommandOutcome> {
    let connector = Connector::new(cli.profile);
    match cli.command {
        Command::Put(args) => put::run(&args, &connector),
        Command::Get(args) => get::run(&args, &connector),
        Command::Range(args) => range::run(&args, &connector),
        Command::Keys(args) => keys::run(&args, &connector),
        Command::Values(args) => set::run(&args, &connector),
        Command::Record(args) => record::run(&args, &connector),
        Command::Cells(args) => row::run(&args, &connector),
        Command::Object(args) => object::run(&args, &connector),
        Command::S3(args) => s3::run(&args, &connector),
        Command::Delete(args) => delete::run(&args, &connector),
        Command::Status(args) => status::run(&args, &connector),
        Command::Top(args) => top::run(&args, &connector),
        Command::Key(args) => key::run(&args, &connector),
        Command::Bench(args) => bench::run(&args, &connector),
        Command::Cluster(args) => cluster::run(args, &connector),
        Command::Table(args) => tables::run(args, &connector),
        Command::Import(args) => import::run(&args, &connector),
        Command::Export(args) => export::run(args, &connector),
        Command::Dev(args) => dev::run(args).map(|()| CommandOutcome::Success),
        Command::Server(args) => server::run(&args).map(|()| CommandOutcome::Success),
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
