//! Runs the README and pages of the manual as typed, with `pages.py`. Python examples are in `python.rs`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use crate::dev_command::DevProcess;
use crate::support::{PROGRAM, shell_with_timeout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn read(page: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(page)).expect("failed to read the page")
}

/// Runs `page` in a directory that stands for a checkout after `make run`.
///
/// The AWS CLI is that of `.ci/deps`, and pip takes its packages from the wheels that `.ci/deps` has downloaded.
fn run(page: &str, directory: &Path) {
    fs::create_dir(directory.join("target")).expect("failed to create the directory");
    for (original, link) in [(PROGRAM, "target/quorate"), (&format!("{ROOT}/src"), "src")] {
        symlink(original, directory.join(link)).expect("failed to create the link");
    }
    fs::copy(Path::new(ROOT).join("LICENSE"), directory.join("LICENSE")).expect("failed to copy the file");
    fs::write(directory.join("page.txt"), page).expect("failed to write the page");
    let line = format!(
        "unset AWS_CA_BUNDLE; prefix() {{ $1 -c 'import sys; print(sys.prefix)'; }}; \
         PATH=\"$PWD/target:$PATH:$(prefix python-aws)/bin\" \
         PIP_NO_INDEX=1 PIP_FIND_LINKS=\"$(prefix python-client)/wheels\" \
         python3 -B '{ROOT}/tests/it/pages.py' page.txt"
    );
    let output = shell_with_timeout(&line, directory, Duration::from_secs(400)).expect_code(0);
    assert_eq!(output.text(), format!("{} commands match\n", page.matches("\n$ ").count()));
}

/// Only the ports differ from the page.
#[test]
#[ignore = "system"]
fn readme_works_as_typed_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    let readme = read("README.md");
    let (_, examples) = readme.split_once("\n```console\n").expect("the README has no example");
    let (examples, _) = examples.split_once("```sh\n").expect("the Python example does not follow");
    let mut page = format!("```console\n{examples}");
    for offset in [80, 81] {
        page = page.replace(&format!(".1:{}", 7400 + offset), &format!(".1:{}", dev.ports.first() + offset));
    }
    run(&page, dev.dir.path());
}

#[test]
#[ignore = "system"]
fn undo_page_works_as_typed_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    run(&read("src/docs/guide/undo.md"), dev.dir.path());
}

/// Runs a page that starts its own nodes. Only the loopback addresses differ from it; `number` keeps them apart.
fn run_with_own_nodes(page: &str, number: u8) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let network = format!("127.{number}.{}.", std::process::id() % 256);
    run(&read(page).replace("127.0.1.", &network), dir.path());
}

#[test]
#[ignore = "system"]
fn tutorial_works_as_typed() {
    run_with_own_nodes("src/docs/guide/tutorial.md", 65);
}

#[test]
#[ignore = "system"]
fn own_ca_page_works_as_typed() {
    run_with_own_nodes("src/docs/operate/own-ca.md", 165);
}

#[test]
#[ignore = "system"]
fn dynamo_page_works_as_typed() {
    run_with_own_nodes("src/docs/internals/dynamo.md", 166);
}
