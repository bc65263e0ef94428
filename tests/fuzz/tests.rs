//! The replay of the corpus.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::{TARGETS, access, s3};

/// A lock that keeps one test from using up the memory limit of another, if they share a process.
static MEMORY: Mutex<()> = Mutex::new(());

fn entries(directory: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(directory)).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn corpus_causes_no_panic_or_excessive_allocation() {
    let _memory = MEMORY.lock();
    assert_eq!(entries("").len(), TARGETS.len(), "`make fuzz` takes the targets from the directories");
    for target in TARGETS {
        for path in entries(target.name) {
            println!("{}", path.display());
            target.run(&fs::read(path).unwrap());
        }
    }
}

/// If the target's signatures stopped being accepted, it would silently cover nothing but authentication.
#[test]
fn valid_s3_scripts_succeed() {
    let _memory = MEMORY.lock();
    let mut paths = entries("s3");
    paths.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with("valid-"));
    assert!(!paths.is_empty());
    for path in paths {
        let statuses = s3::run_script(&fs::read(&path).unwrap());
        assert!(
            statuses.iter().all(|status| status.is_some_and(|status| status.as_u16() < 400)),
            "{}: {statuses:?}",
            path.display()
        );
    }
}

/// If the target's signatures stopped being accepted, it would silently cover nothing behind them.
#[test]
fn access_target_accepts_exactly_its_valid_inputs() {
    let _memory = MEMORY.lock();
    for path in entries("access") {
        let is_valid = path.file_name().unwrap().to_string_lossy().starts_with("valid-");
        assert_eq!(access::run(&fs::read(&path).unwrap()), is_valid, "{}", path.display());
    }
}
