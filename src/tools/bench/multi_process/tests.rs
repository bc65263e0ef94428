//! Tests of worker process handling, with shell scripts as workers.

use std::time::Duration;

use super::*;
use crate::observer::RunPhase;

/// An observer that records every progress update.
#[derive(Default)]
struct RecordingObserver(Vec<RunProgress>);

impl RunObserver for RecordingObserver {
    fn on_progress(&mut self, progress: &RunProgress) {
        self.0.push(progress.clone());
    }
}

/// Starts worker processes that run the given shell script.
fn spawn_workers(processes: u16, script: &str) -> WorkerProcesses {
    let arguments = ["-c", script].map(Into::into).to_vec();
    let worker_command = WorkerCommand { program: "/bin/sh".into(), arguments };
    let settings = RunSettings { processes, duration: Duration::from_secs(1), ..RunSettings::default() };
    WorkerProcesses::start(&settings, Preparation::Load, None, &worker_command).expect("/bin/sh starts")
}

#[tokio::test(flavor = "current_thread")]
async fn early_worker_exit_is_reported_with_its_stderr() {
    let mut dying = spawn_workers(2, "read assignment; echo 'no cluster there' >&2; exit 3");
    let error = dying.wait_ready().await.unwrap_err().to_string();
    assert_eq!(
        error,
        "the benchmark was aborted because client process 1 exited early (exit status: 3); stderr: no cluster there"
    );
    // An exit during the run is reported too, even after output that is not a valid message.
    let mut late = spawn_workers(3, "read assignment; echo '\"Ready\"'; read go; echo 'thread main panicked'");
    late.wait_ready().await.unwrap();
    late.send_go().unwrap();
    let error = late.collect_totals().await.unwrap_err().to_string();
    assert!(error.contains("exited early (exit status: 0); stderr was empty"), "{error}");
}

#[tokio::test(flavor = "current_thread")]
async fn hung_workers_are_killed_on_drop() {
    let workers = spawn_workers(4, "read assignment; exec sleep 1000");
    let pids: Vec<u32> = workers.processes.iter().map(|process| process.child.id()).collect();
    drop(workers);
    assert!(pids.iter().all(|pid| !std::path::Path::new(&format!("/proc/{pid}")).exists()), "{pids:?}");
}

#[tokio::test(flavor = "current_thread")]
async fn totals_and_progress_of_all_workers_are_collected() {
    let totals = serde_json::to_string(&WorkerMessage::Done(Box::default())).unwrap();
    let progress = RunProgress { phase: RunPhase::Loading, done: 3, total: 50, second: None };
    let message = serde_json::to_string(&WorkerMessage::Progress(progress)).unwrap();
    let script = format!("read assignment; echo '{message}'; echo '\"Ready\"'; read go; echo '{totals}'");
    let mut workers = spawn_workers(3, &script);
    workers.wait_ready().await.unwrap();

    let mut observer = RecordingObserver::default();
    let own = RunProgress { phase: RunPhase::Loading, done: 4, total: 50, second: None };
    AggregatingObserver { observer: &mut observer, workers: &mut workers }.on_progress(&own);
    assert_eq!(observer.0, [RunProgress { phase: RunPhase::Loading, done: 10, total: 150, second: None }]);

    workers.send_go().unwrap();
    assert_eq!(workers.collect_totals().await.unwrap(), [RunTotals::default(), RunTotals::default()]);
}
