//! Tests of the Python package. The system tests install it with pip, and their cases are in `src/python/tests`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use quorate_bench::cluster::PortBlock;
use tempfile::TempDir;

use crate::dev_command::DevProcess;
use crate::support::{ClusterOptions, PROGRAM, TOKEN, TestCluster, shell, shell_with_timeout};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Runs a shell command that must succeed, and returns its output.
fn run(line: &str, directory: &Path) -> String {
    shell_with_timeout(line, directory, Duration::from_secs(300)).expect_code(0).text()
}

/// Installs the package in a new directory.
fn install_package() -> TempDir {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let options = "--no-index --no-deps --no-build-isolation --target .";
    run(&format!("python-client -B -m pip install {options} '{ROOT}/src/python'"), dir.path());
    dir
}

/// Runs the test cases that the pytest options in `selection` select.
fn run_cases(selection: &str) {
    let dir = install_package();
    let ports = PortBlock::reserve().expect("failed to reserve ports");
    let options = format!("-p no:cacheprovider --basetemp=tmp --program='{PROGRAM}' --base-port={}", ports.first());
    run(&format!("python-client -B -m pytest '{ROOT}/src/python/tests' {selection} {options}"), dir.path());
}

/// Outside CI, the Makefile skips this test if Python is missing or too old.
#[test]
fn basic_calls_work_with_only_the_standard_library() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let urls = format!("http://{} http://{}", cluster.http(0).address, cluster.http(1).address);
    let line =
        format!("PYTHONPATH='{ROOT}/src/python' python3 -B -S '{ROOT}/tests/it/python_basics.py' {TOKEN} {urls}");
    shell(&line, &cluster.path(".")).expect_code(0).expect_stdout(&["done"]);
}

#[test]
#[ignore = "system"]
fn synchronous_client_passes_its_tests() {
    run_cases("-m 'not soak' -k 'not asyncio'");
}

#[test]
#[ignore = "long"]
fn asyncio_client_passes_its_tests() {
    run_cases("-m 'not soak' -k asyncio");
}

#[test]
#[ignore = "soak"]
fn recipes_survive_killed_workers_and_nodes() {
    run_cases("-m soak");
}

#[test]
#[ignore = "system"]
fn installed_package_has_its_type_marker_and_license() {
    let dir = install_package();
    for file in ["quorate/py.typed", concat!("quorate-", env!("CARGO_PKG_VERSION"), ".dist-info/licenses/LICENSE")] {
        assert!(dir.path().join(file).exists(), "pip did not install {file}");
    }
}

/// Only the port differs from the pages, and pip takes the dependencies from the wheels that `.ci/deps` has downloaded.
#[test]
#[ignore = "system"]
fn readme_and_guide_work_as_typed_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    let dir = dev.dir.path();
    let [readme, guide] = ["README.md", "src/docs/guide/python.md"].map(|page| {
        let text = fs::read_to_string(Path::new(ROOT).join(page)).expect("failed to read the page");
        text.replace("127.0.0.1:7480", &dev.ports.http(0).to_string())
    });

    let install = readme.lines().find(|line| line.contains("pip install")).expect("the README has no install command");
    assert!(guide.contains(install));
    symlink(Path::new(ROOT).join("src"), dir.join("src")).expect("failed to create the link");
    let prefix = run("python-client -c 'import sys; print(sys.prefix)'", dir);
    let offline = format!("export PIP_NO_INDEX=1 PIP_FIND_LINKS='{}/wheels'", prefix.trim());
    run(&format!("{offline}; {install}"), dir);

    let example = readme.split("```").find_map(|block| block.strip_prefix("python\n")).expect("no Python example");
    let (_, expected) = example.rsplit_once("# ").expect("the example does not end with its output");
    fs::write(dir.join("example.py"), example).expect("failed to write the example");
    assert_eq!(run(".venv/bin/python example.py", dir).trim(), expected.trim());

    // The README's example has run without aiohttp.
    let install = guide.lines().find(|line| line.contains("python[asyncio]")).expect("the guide omits the extra");
    run(&format!("{offline}; {install}"), dir);

    // `doctest` would take a closing fence for expected output.
    fs::write(dir.join("guide.txt"), guide.replace("```", "")).expect("failed to write the guide");
    let report = run(".venv/bin/python -m doctest -v guide.txt", dir);
    assert!(report.contains(&format!("\n{} passed", guide.matches(">>> ").count())), "{report}");
}
