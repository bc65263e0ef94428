//! `quorate man`, `quorate completions` and `quorate openapi`: what packages install beside the program, and other
//! programs read, from the program's own definitions.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;
use quorate_http::openapi;

use super::output;

/// Write the man pages of this program and of all its subcommands.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Directory for them; created when missing. Pages of the same names are replaced.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Print the completions of a shell.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Which shell.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Describe the HTTP API, for programs.
///
/// It is JSON in the form of `OpenAPI` 3.1, of which generators make clients, and testers requests. A running node
/// answers the same at /v1/openapi.json.
#[derive(Debug, Args)]
pub(crate) struct OpenapiArgs {}

/// Writes the man pages.
///
/// # Errors
/// The directory cannot be written.
pub(crate) fn write_man(args: &ManArgs, command: Command) -> anyhow::Result<()> {
    let dir = &args.dir;
    let write_error = || format!("cannot write man pages to {}", dir.display());
    fs::create_dir_all(dir).with_context(write_error)?;
    clap_mangen::generate_to(command, dir).with_context(write_error)?;
    output::print(format!("wrote quorate.1 and the pages of its subcommands to {}\n", dir.display()).as_bytes())
}

/// Prints the completions.
///
/// # Errors
/// Nobody reads them.
pub(crate) fn print_completions(args: &CompletionsArgs, mut command: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "quorate", &mut script);
    output::print(&script)
}

/// Prints the description of the HTTP API.
///
/// # Errors
/// Nobody reads it.
pub(crate) fn print_openapi(_: &OpenapiArgs) -> anyhow::Result<()> {
    output::print(openapi::document().as_bytes())
}
