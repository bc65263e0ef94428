//! `quorate man`, `quorate completions` and `quorate openapi`: generate files from the CLI and HTTP API definitions.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;
use quorate_http::openapi;
use quorate_pki::files::{self, FileAccess};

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
pub(crate) fn write_man(args: &ManArgs, command: Command) -> anyhow::Result<()> {
    let dir = &args.dir;
    let write_error = || format!("cannot write man pages to {}", dir.display());
    let mut command = command.disable_help_subcommand(true);
    command.build();
    files::create_directories(dir, FileAccess::Public).with_context(write_error)?;
    write_pages(&command, dir).with_context(write_error)?;
    output::print(format!("wrote quorate.1 and the pages of its subcommands to {}\n", dir.display()).as_bytes())
}

/// Writes the pages of `command` and of its subcommands.
fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let man = clap_mangen::Man::new(command.clone());
    man.render(&mut files::create_anew(&dir.join(man.get_filename()), FileAccess::Public)?)?;
    command.get_subcommands().filter(|command| !command.is_hide_set()).try_for_each(|command| write_pages(command, dir))
}

/// Prints the completion script for a shell.
pub(crate) fn print_completions(args: &CompletionsArgs, mut command: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "quorate", &mut script);
    output::print(&script)
}

/// Prints the `OpenAPI` document of the HTTP API.
pub(crate) fn print_openapi(_: &OpenapiArgs) -> anyhow::Result<()> {
    output::print(openapi::document().as_bytes())
}
