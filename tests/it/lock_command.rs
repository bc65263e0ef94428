//! `quorate lock`: exit codes, signals, and the end of its command when the lease is lost.

use std::fs;
use std::path::Path;

use crate::support::pty::{TerminalAction, TerminalSize, run_on_terminal};
use crate::support::{ClusterOptions, CommandOutput, Process, Signal, TestCluster};
use crate::{poll, wait_for};

/// Starts `quorate lock ARGUMENTS -- sh -c SCRIPT`.
fn start(cluster: &TestCluster, arguments: &[&str], script: &str) -> Process {
    let log = cluster.path(&format!("{}.log", arguments.concat()));
    let arguments = [&["--profile", "client.toml", "lock"], arguments, &["--", "sh", "-c", script]].concat();
    let mut process = Process::new(arguments, &cluster.path(""), &log);
    process.start();
    process
}

fn run(cluster: &TestCluster, arguments: &[&str], script: &str) -> CommandOutput {
    cluster.quorate().arg("lock").args(arguments).args(["--", "sh", "-c", script]).stdin(b"input").run()
}

#[test]
fn lock_passes_on_the_token_input_signals_and_exit_code() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let token = || run(&cluster, &["job"], "printf $QUORATE_FENCE").expect_code(0).text().parse::<u64>().unwrap();
    assert!([token(), token()].is_sorted_by(|first, second| first < second));
    assert_eq!(run(&cluster, &["job"], "cat; exit 42").expect_code(42).text(), "input");
    run(&cluster, &["job"], "kill -9 $$").expect_code(137);
    cluster.as_app("lock job -- ./missing").expect_code(127).expect_stderr(&["./missing"]);
    run(&cluster, &["job", "--table", "plain"], "true").expect_code(2).expect_stderr(&[".cas"]);
    run(&cluster, &["job", "--lease", "1ms"], "true").expect_code(2).expect_stderr(&["invalid lease"]);
    // The command leaves a child behind, and in the second case also kills its supervisor.
    for (end, code) in [("true", 0), ("kill -9 $PPID", 1)] {
        let child = run(&cluster, &["job"], &format!("sleep 600 >&- 2>&- & printf $!; {end}")).expect_code(code).text();
        assert!(!Path::new("/proc").join(child).exists());
    }

    let mut holder = start(&cluster, &["job", "--shared"], "trap 'exit 9' TERM; echo started; sleep 600 & wait");
    holder.wait_for_log("started");
    run(&cluster, &["job", "--shared", "--nonblock"], "true").expect_code(0);
    run(&cluster, &["job", "--nonblock"], "true").expect_code(6).expect_stderr(&["busy"]);
    run(&cluster, &["job", "--wait", "100ms"], "true").expect_code(6);

    // The lease is far from its end, so only the death of `quorate lock` can stop this command.
    let mut orphaned =
        start(&cluster, &["other", "--lease", "1h"], "trap 'echo warned' TERM; echo started; sleep 600 & wait");
    orphaned.wait_for_log("started");
    orphaned.kill();
    poll("the command is stopped", || fs::read_to_string(cluster.path("other--lease1h.log")).unwrap())
        .until(|log| log.contains("warned"));

    let read_queue = || cluster.as_app("get job --table locks.cas");
    let mut waiter = start(&cluster, &["job"], "true");
    poll("the waiter is in the queue", || read_queue().text()).until(|queue| queue.contains("exclusive"));
    for (process, code) in [(&mut waiter, 143), (&mut holder, 9)] {
        process.signal(Signal::TERM);
        assert_eq!(process.wait().code(), Some(code));
    }
    read_queue().expect_code(4);
}

#[test]
#[ignore = "system"]
fn waiter_follows_one_feed_log_and_survives_the_kill_of_its_node() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let mut holder = start(&cluster, &["job", "--lease", "1h"], "trap 'exit 0' TERM; echo started; sleep 600 & wait");
    holder.wait_for_log("started");
    let mut waiter = start(&cluster, &["job", "--lease", "59m"], "true");
    let followed_node = |cluster: &TestCluster, killed: Option<usize>| {
        wait_for("one node has a poll", || {
            let running = (0..3).filter(|node| Some(*node) != killed);
            let polled = running.filter(|node| cluster.http(*node).metric("quorate_feed_polls_waiting") > 0.0);
            match polled.collect::<Vec<_>>()[..] {
                [node] => Ok(node),
                ref nodes => Err(format!("{nodes:?}")),
            }
        })
    };
    let killed = followed_node(&cluster, None);
    cluster.nodes[killed].kill();
    let followed = followed_node(&cluster, Some(killed));
    holder.signal(Signal::TERM);
    assert_eq!((holder.wait().code(), waiter.wait().code()), (Some(0), Some(0)));
    // The poll was at the shard that has the item.
    cluster.http(followed).wait_for_metric("quorate_feed_entries_served_total", |served| served > 0.0);
}

#[test]
#[ignore = "system"]
fn command_and_its_descendants_stop_before_the_takeover() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    // Both the command and its detached grandchild survive SIGTERM.
    let [mut killed, mut paused, mut cut_off] = ["killed", "paused", "cut-off"].map(|key| {
        let script = format!(
            "(trap '' TERM; setsid sleep 600 & echo $$ $! > {key}.pids)
             trap 'echo warned' TERM; echo started; while :; do sleep 600 & wait; done"
        );
        let mut holder = start(&cluster, &[key, "--lease", "3s"], &script);
        holder.wait_for_log("started");
        holder
    });
    killed.kill();
    paused.signal(Signal::STOP);
    let successors = ["killed", "paused"].map(|key| {
        start(&cluster, &[key], &format!("read a b < {key}.pids && test ! -e /proc/$a && test ! -e /proc/$b"))
    });
    for mut successor in successors {
        assert_eq!(successor.wait().code(), Some(0), "a process of the previous holder was still running");
    }
    paused.signal(Signal::CONT);
    assert_eq!(paused.wait().code(), Some(7));

    let pids = fs::read_to_string(cluster.path("cut-off.pids")).unwrap();
    let running = || pids.split_whitespace().filter(|pid| Path::new("/proc").join(pid).exists()).count();
    assert_eq!(running(), 2, "renewals keep a command running beyond its first lease");
    (0..2).for_each(|node| cluster.nodes[node].kill());
    assert_eq!((cut_off.wait().code(), running()), (Some(7), 0));
    for log in [killed.log(), paused.log(), cut_off.log()] {
        assert!(log.contains("warned") && log.contains("the lease was lost"), "{log}");
    }
}

#[test]
#[ignore = "system"]
fn command_reads_the_terminal_and_receives_its_interrupt() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let script = "trap 'echo got interrupt; exit' INT; echo started; read line; echo got $line";
    for (keys, expected) in [("text\n", "got text"), ("\x03", "got interrupt")] {
        let arguments = ["--profile", "client.toml", "lock", "job", "--", "sh", "-c", script];
        let (size, action) = (TerminalSize { rows: 24, columns: 80 }, TerminalAction::Type(keys));
        let lines = run_on_terminal(size, &cluster.path(""), &arguments, &["started"], action).lines();
        assert!(lines.iter().any(|line| line.contains(expected)), "{lines:?}");
    }
}
