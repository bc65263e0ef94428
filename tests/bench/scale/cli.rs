//! Commands of the administrator, and their resource usage.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use anyhow::{Context as _, Result, ensure};
use procfs::process::Process;
use serde_json::Value as Json;
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, Servers as _};
use crate::{KIB, Options, mib};

/// The `quorate` command, run by the administrator in the directory of a cluster.
pub(crate) struct Cli<'a> {
    pub options: &'a Options,
    pub cluster: &'a Cluster,
}

impl<'a> Cli<'a> {
    pub(crate) fn new(options: &'a Options, cluster: &'a Cluster) -> Result<Self> {
        let profile = cluster.nodes.profile();
        let text = fs::read_to_string(&profile)?.replace("client.crt", "admin.crt").replace("client.key", "admin.key");
        fs::write(profile.with_file_name("admin.toml"), text)?;
        Ok(Self { options, cluster })
    }

    /// Creates a repository, and returns the command line that backs up to it.
    pub(crate) async fn init(&self, repository: &str) -> Result<String> {
        self.spawn(&format!("backup init {repository}")).await??;
        Ok(format!("backup create --repository {repository} --json"))
    }

    /// Runs a command once the servers are idle.
    pub(crate) async fn measure(&self, line: &str) -> Result<Measurement> {
        self.cluster.wait_until_idle().await?;
        let before = self.cluster.usage()?;
        let measurement = self.spawn(line).await??;
        Ok(Measurement { server_cpu_seconds: (self.cluster.usage()? - before).cpu_us / 1e6, ..measurement })
    }

    /// Commits a layout change, and waits until the data has moved.
    pub(crate) async fn change_layout(&self, flags: &str) -> Result<()> {
        let plan = self.spawn(&format!("cluster change {flags} --admin-dir .")).await??.output;
        let layout = plan.split_whitespace().skip_while(|word| *word != "--commit").nth(1);
        let layout = layout.with_context(|| format!("no layout ID in {plan}"))?;
        self.spawn(&format!("cluster change {flags} --admin-dir . --commit {layout}")).await??;
        self.spawn("cluster progress --watch --admin-dir .").await?.map(drop)
    }

    /// Starts a command.
    pub(crate) fn spawn(&self, line: &str) -> JoinHandle<Result<Measurement>> {
        let mut command = Command::new(&self.options.server);
        command.args(["--profile", "admin.toml"]).args(line.split(' ')).env("QUORATE_BACKUP_KEY_FILE", "backup.key");
        command.current_dir(self.cluster.nodes.profile().with_file_name("")).stderr(Stdio::piped());
        command.stdout(Stdio::piped());
        tokio::task::spawn_blocking(move || Measurement::of(command))
    }
}

/// The output and the resource usage of one command.
pub(crate) struct Measurement {
    pub output: String,
    pub seconds: f64,
    pub cpu_seconds: f64,
    pub server_cpu_seconds: f64,
    pub peak_bytes: f64,
}

impl Measurement {
    fn of(mut command: Command) -> Result<Self> {
        let child_ticks = || Process::myself()?.stat().map(|stat| stat.cutime + stat.cstime);
        let ticks = child_ticks()?;
        let started = Instant::now();
        let child = command.spawn()?;
        let process = Process::new(child.id().try_into()?)?;
        // The kernel tracks the peak, but discards it when the process exits.
        let sampler = thread::spawn(move || {
            let samples = std::iter::from_fn(|| process.status().ok()?.vmhwm);
            samples.inspect(|_| thread::sleep(Duration::from_millis(20))).last().unwrap_or(0)
        });
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Self {
            seconds: started.elapsed().as_secs_f64(),
            output: String::from_utf8(output.stdout)?,
            cpu_seconds: (child_ticks()? - ticks) as f64 / procfs::ticks_per_second() as f64,
            server_cpu_seconds: 0.0,
            peak_bytes: sampler.join().expect("the sampler does not panic") as f64 * KIB as f64,
        })
    }

    pub(crate) fn number(&self, pointer: &str) -> Result<f64> {
        let json: Json = serde_json::from_str(&self.output)?;
        json.pointer(pointer).and_then(Json::as_f64).with_context(|| format!("no {pointer} in {json}"))
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seconds, cpu_seconds, server_cpu_seconds, .. } = self;
        let peak = mib(self.peak_bytes);
        write!(f, "{seconds:.1} s (CPU {cpu_seconds:.1} s, servers {server_cpu_seconds:.1} s, RSS {peak})")
    }
}
