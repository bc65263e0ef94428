//! Tests of a node's process: a closed or blocked log, lost tasks, and signals and errors during startup.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use quorate_frontend::{spawn, spawn_permanent, spawn_restarting, spawn_transient};
use quorate_server::{log_queue, panic_hook};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::support::{ClusterOptions, PROGRAM, Process, Signal, TestCluster, item_path, shell};
use crate::wait_for;

const ONE_NODE: ClusterOptions = ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL };

pub(crate) fn open_fifo(cluster: &TestCluster, name: &str, access: OFlags) -> File {
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = || rustix::fs::open(cluster.path(name), flags, Mode::empty()).map_err(|error| error.to_string());
    wait_for("the pipe has a reader", open).into()
}

#[test]
#[ignore = "system"]
fn blocked_or_closed_log_only_drops_lines() {
    let mut cluster = TestCluster::prepare(ONE_NODE);
    shell("mkfifo pipe", &cluster.path("")).expect_code(0);
    let fill = |pipe: &mut File| while pipe.write(b"\n").is_ok() {};
    let mut pipe = open_fifo(&cluster, "pipe", OFlags::RDWR);
    fill(&mut pipe);
    let arguments = ["-c", "exec \"$0\" server --config n1.toml >pipe 2>&1", PROGRAM];
    cluster.nodes[0] = Process::new(arguments, &cluster.path(""), &cluster.path("n1.log"));
    cluster.nodes[0].set_program("sh");
    cluster.nodes[0].start();
    wait_for("the node listens", || cluster.http(0).try_request("GET", "/healthz", &[], &[]));
    cluster.create_with(&["--wait", "30s"]).expect_code(0);
    cluster.wait_all_ready();

    drop(pipe);
    cluster.http(0).wait_for_metric("quorate_log_lines_dropped_total", |dropped| dropped > 0.0);
    cluster.http(0).put(&item_path("kept", "key"), None, b"value").expect(200);

    let mut pipe = open_fifo(&cluster, "pipe", OFlags::RDWR);
    cluster.access("grant eve read table:kept").expect_code(0);
    let mut log = Vec::new();
    wait_for("the log reports its gap", || {
        drop(pipe.read_to_end(&mut log));
        let text = String::from_utf8_lossy(&log).trim().to_owned();
        if text.contains("dropped log lines") { Ok(()) } else { Err(text) }
    });

    fill(&mut pipe);
    cluster.nodes[0].stop_cleanly();
}

/// The test runs itself in a child process for each fault.
#[test]
#[ignore = "system"]
fn only_the_loss_of_a_needed_task_ends_the_process() {
    const VARIABLE: &str = "INJECTED_TASK_FAULT";
    if let Ok(fault) = std::env::var(VARIABLE) {
        return inject_task_fault(&fault);
    }
    for fault in ["thread", "permanent", "transient", "harmless"] {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--ignored", "only_the_loss_of_a_needed_task_ends_the_process"]).env(VARIABLE, fault);
        let output = child.output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        let is_expected = match fault {
            "harmless" => output.status.success() && log.matches("panicked at").count() == 2,
            _ => output.status.signal() == Some(Signal::ABORT.as_raw()) && log.contains("has lost a thread or task"),
        };
        assert!(is_expected, "{fault}: {output:?}");
    }
}

fn inject_task_fault(fault: &str) {
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).expect("a limit can be lowered");
    log_queue::start().expect("failed to start the log");
    panic_hook::install();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("failed to create a runtime").block_on(async {
        match fault {
            "thread" => drop(std::thread::spawn(|| panic!("injected")).join()),
            "permanent" => drop(spawn_permanent(async {})),
            "transient" => spawn_transient(async { panic!("injected") }),
            _ => {
                spawn(async { panic!("injected") });
                spawn_restarting(|| async { panic!("injected") });
                spawn_transient(async {});
                spawn_permanent(std::future::pending());
            }
        }
        // Tasks run in the order in which they were spawned.
        drop(spawn(async {}).await);
    });
    log_queue::flush();
}

/// A configuration file that is a pipe holds the node at the first step of its startup.
#[test]
#[ignore = "system"]
fn signals_during_startup_take_effect_afterward() {
    let mut cluster = TestCluster::prepare(ONE_NODE);
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1] {
        shell("mv n1.toml saved && mkfifo n1.toml", &cluster.path("")).expect_code(0);
        cluster.nodes[0].start();
        let mut pipe = open_fifo(&cluster, "n1.toml", OFlags::WRONLY);
        cluster.nodes[0].signal(signal);
        pipe.write_all(cluster.config(0).as_bytes()).unwrap();
        fs::rename(cluster.path("saved"), cluster.path("n1.toml")).unwrap();
        drop(pipe);
        if [Signal::HUP, Signal::USR1].contains(&signal) {
            cluster.nodes[0].wait_for_log(" listening on ");
            cluster.nodes[0].signal(Signal::TERM);
        }
        assert!(cluster.nodes[0].wait().success(), "{signal:?}");
    }
}

#[test]
fn unit_retries_every_error_that_can_pass() {
    let unit = include_str!("../../deploy/systemd/quorate.service");
    for setting in ["\nStartLimitIntervalSec=0\n", "\nRestartPreventExitStatus=2 6 78\n", " --detailed-exit-codes\n"] {
        assert!(unit.contains(setting), "{setting}");
    }
    assert!(!unit.contains("\nAssert"), "systemd does not retry after a failed assertion");
    let cluster = TestCluster::prepare(ONE_NODE);
    for (text, replacement, code) in [
        (cluster.ports.control(0).to_string().as_str(), "192.0.2.1:7400", 1),
        ("certs/n1.", "certs/late.", 1),
        ("certs/n1.", "certs/app.", 78),
        ("durability", "durabilty", 78),
    ] {
        cluster.write_config(0, cluster.config(0).replace(text, replacement));
        let arguments = ["server", "--config", "n1.toml", "--detailed-exit-codes"];
        cluster.without_profile().args(arguments).run().expect_code(code);
        assert!(!cluster.path("n1").exists(), "{replacement}");
    }
}
