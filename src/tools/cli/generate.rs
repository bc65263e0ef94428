//! `quorate man`, `quorate completions` and `quorate openapi`: generate files from the CLI and HTTP API definitions.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;
use quorate_http::openapi;

use super::output;

/// Generate man pages.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory; created if missing. Existing pages are overwritten.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Generate a shell completion script.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Print the specification of the HTTP API.
///
/// The output is an `OpenAPI` 3.1 document in JSON, for client generators and API testers. A running node serves the
/// same document at /v1/openapi.json.
#[derive(Debug, Args)]
pub(crate) struct OpenapiArgs {}

/// Writes the man pages of all commands.
///
/// # Errors
/// Fails if the output directory cannot be written.
pub(crate) fn write_man(args: &ManArgs, command: Command) -> anyhow::Result<()> {
    let dir = &args.dir;
    let write_error = || format!("cannot write man pages to {}", dir.display());
    fs::create_dir_all(dir).with_context(write_error)?;
    clap_mangen::generate_to(command, dir).with_context(write_error)?;
    output::print(format!("wrote quorate.1 and the pages of its subcommands to {}\n", dir.display()).as_bytes())
}

/// Prints the completion script for a shell.
///
/// # Errors
/// Fails if standard output cannot be written.
pub(crate) fn print_completions(args: &CompletionsArgs, mut command: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "quorate", &mut script);
    output::print(&script)
}

/// Prints the `OpenAPI` document of the HTTP API.
///
/// # Errors
/// Fails if standard output cannot be written.
pub(crate) fn print_openapi(_: &OpenapiArgs) -> anyhow::Result<()> {
    output::print(openapi::document().as_bytes())
}
