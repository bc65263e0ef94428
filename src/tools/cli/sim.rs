//! `quorate sim`: runs the separate `quorate-sim` binary.
//!
//! The simulator needs injected bugs, which a release build of the server must not contain.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, bail};
use clap::Args;

/// Run the deterministic cluster simulator.
///
/// Executes the `quorate-sim` binary in the same directory as this one, with the same arguments. `make build` builds
/// both. `quorate sim --help` lists the simulator's options.
#[derive(Debug, Args)]
#[command(disable_help_flag = true, disable_version_flag = true)]
pub(crate) struct SimArgs {
    /// Arguments for `quorate-sim`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with `quorate-sim`. Returns only on failure.
pub(crate) fn run(args: SimArgs) -> anyhow::Result<()> {
    let simulator = std::env::current_exe().context("cannot locate this binary")?.with_file_name("quorate-sim");
    let error = Command::new(&simulator).args(args.arguments).exec();
    if error.kind() == ErrorKind::NotFound {
        bail!(
            "the simulator {} does not exist; run `make build` in a checkout, and use target/release/quorate",
            simulator.display()
        );
    }
    Err(error).with_context(|| format!("cannot run {}", simulator.display()))
}
