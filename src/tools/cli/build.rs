//! Build script of `quorate-cli` and `quorate-sim`: sets `QUORATE_COMMIT` to the commit being built.
//!
//! A simulator seed replays only on the commit that ran it, so failure reports name the commit. The value is the first
//! of these that is available:
//!
//! 1. the environment variable `QUORATE_COMMIT`, for builds without a `.git` directory;
//! 2. the checked-out commit, with the suffix `-dirty` if the sources differ from it;
//! 3. `unknown`.
//!
//! Only these two use this script, so that a new commit does not recompile the other crates.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the simulator's determinism lints do not apply to this build script"
)]

use std::path::Path;
use std::process::Command;

/// The source paths whose changes affect both binaries, relative to the workspace root.
const SHARED_SOURCES: &[&str] = &["Cargo.toml", "Cargo.lock", "src/core/protocol", "src/core/shard", "src/data"];
/// The other sources of `quorate`.
const SERVER_SOURCES: &[&str] = &["src/api", "src/client", "src/core", "src/main.rs", "src/server", "src/tools"];
/// The other sources of `quorate-sim`.
const SIM_SOURCES: &[&str] = &["tests/history", "tests/sim"];

/// The files in the git directory that change when the checked-out commit does.
const GIT_FILES: [&str; 3] = ["HEAD", "logs/HEAD", "packed-refs"];

fn main() {
    println!("cargo::rerun-if-env-changed=QUORATE_COMMIT");
    let given = std::env::var("QUORATE_COMMIT").ok().filter(|commit| !commit.trim().is_empty());
    let commit = given.or_else(checked_out_commit).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=QUORATE_COMMIT={}", commit.trim());
}

/// Returns the commit of this checkout, or `None` for a tarball, even one that was unpacked inside another repository.
fn checked_out_commit() -> Option<String> {
    // Cargo runs a build script in the directory of its package.
    let package = Path::new(".").canonicalize().ok()?;
    let root = package.ancestors().find(|directory| directory.join("Cargo.lock").is_file())?;
    if Path::new(&git(root, &["rev-parse", "--show-toplevel"])?).canonicalize().ok()? != root {
        return None;
    }
    let branch = git(root, &["rev-parse", "--symbolic-full-name", "HEAD"]);
    // In a worktree the git directory is elsewhere, so ask git for the paths.
    let git_files = GIT_FILES.into_iter().chain(branch.as_deref());
    let git_files = git_files.filter_map(|name| git(root, &["rev-parse", "--git-path", name]));
    let own_sources = if env!("CARGO_PKG_NAME") == "quorate-sim" { SIM_SOURCES } else { SERVER_SOURCES };
    let sources = [SHARED_SOURCES, own_sources].concat();
    let watched = git_files.chain(sources.iter().copied().map(String::from));
    // Cargo treats a missing file as changed on every build.
    for path in watched.map(|path| root.join(path)).filter(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    let commit = git(root, &["rev-parse", "--short=12", "HEAD"])?;
    let changes = git(root, &[&["--no-optional-locks", "status", "--porcelain", "--"][..], &sources].concat());
    match changes.is_none_or(|files| files.is_empty()) {
        true => Some(commit),
        false => Some(format!("{commit}-dirty")),
    }
}

/// Runs git in `directory` and returns its trimmed output, or `None` if git is missing or fails.
fn git(directory: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(directory).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
