//! The costs of one node with 2 GiB of memory, at its full size relative to a tenth of it.
//!
//! Each size has a node of its own, so that rounds can alternate. A thread evicts their files from the page cache once
//! per second. The costs at each tenth of the load go to standard error, in the format that `growth.py` reads.

use std::fs::{self, File};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use procfs::process::Process;
use quorate_bench::cluster::{LocalClusterOptions, NodeAction};
use rustix::fs::{Advice, fadvise};

use crate::cli::Cli;
use crate::cluster::{Cluster, Servers as _, Usage, default_nodes, wait_for};
use crate::load::{Keys, closed_loop, fill, get, scatter};
use crate::{KIB, MIB, Options, ROUNDS, median, mib, report};

const KEYS: Keys = Keys::Tens("items");

pub(crate) async fn growth(options: &Options, items: u64, value_bytes: usize) -> Result<()> {
    let tenth = options.scaled(items / 100) * 10;
    let figure = |name: &str| format!("{name}, {} / {tenth} items of {value_bytes} B", 10 * tenth);
    let compare = |name: &str, large: Cost, small: Cost| {
        report(figure(name), large.value / small.value, format!("{}; {}", large.text, small.text));
    };
    let mut small = LoadedNode::start(options, value_bytes).await?;
    let mut large = LoadedNode::start(options, value_bytes).await?;
    for _ in 0..9 {
        large.grow(tenth).await?;
    }
    compare("CPU of an insert", large.grow(tenth).await?, small.grow(tenth).await?);
    for (name, read) in [("CPU of an uncached get", Read::Get), ("CPU of an uncached range of 10", Read::Range)] {
        let mut large_costs = Vec::new();
        let mut small_costs = Vec::new();
        for _ in 0..ROUNDS {
            large_costs.push(large.read(read).await?.cpu_us);
            small_costs.push(small.read(read).await?.cpu_us);
        }
        let large_us = median(large_costs);
        let small_us = median(small_costs);
        report(figure(name), large_us / small_us, format!("{large_us:.1} us; {small_us:.1} us"));
    }
    let peak = large.peak_memory()?;
    report("Peak RSS / memory setting", peak / (2048 * MIB) as f64, mib(peak));
    compare("Time from `kill -9` to a get", large.restart().await?, small.restart().await?);
    compare("CPU per item of a backup", large.back_up().await?, small.back_up().await?);
    compare("CPU per item of a move", large.move_half().await?, small.move_half().await?);
    Ok(())
}

/// A figure, and the measurements behind it.
struct Cost {
    value: f64,
    text: String,
}

#[derive(Debug, Clone, Copy)]
enum Read {
    Get,
    Range,
}

/// A cluster of one member and one spare node.
struct LoadedNode<'a> {
    options: &'a Options,
    cluster: Cluster,
    items: u64,
    value_bytes: usize,
    /// The seed of the current round's keys, so that no round repeats those of another.
    seed: u64,
}

impl<'a> LoadedNode<'a> {
    async fn start(options: &'a Options, value_bytes: usize) -> Result<Self> {
        let nodes = LocalClusterOptions { nodes: 1, spare_nodes: 1, memory: Some("2 GiB"), ..default_nodes(options) };
        let cluster = Cluster::start(&nodes).await?;
        let dir = cluster.nodes.data_dir("n1");
        thread::spawn(move || {
            while dir.exists() {
                evict(&dir);
                thread::sleep(Duration::from_secs(1));
            }
        });
        Ok(Self { options, cluster, items: 0, value_bytes, seed: 0 })
    }

    /// Inserts `count` items. Their cost includes the compactions that follow.
    async fn grow(&mut self, count: u64) -> Result<Cost> {
        let before = self.cluster.usage()?;
        let started = Instant::now();
        fill(&self.cluster.client, KEYS, self.items..self.items + count, self.value_bytes).await?;
        self.items += count;
        self.cluster.wait_until_idle().await?;
        let rate = count as f64 / started.elapsed().as_secs_f64();
        let used = self.cluster.usage()? - before;
        let cpu_us = used.cpu_us / count as f64;
        let written = used.written / count as f64;
        let stored = self.cluster.stored_bytes("n1")?;
        let get = self.read(Read::Get).await?;
        let range = self.read(Read::Range).await?;
        eprintln!(
            "value_bytes={} items={} stored_bytes={stored} insert_us={cpu_us:.1} written_bytes={written:.0} \
             get_us={:.1} read_bytes={:.0} range_us={:.1}",
            self.value_bytes, self.items, get.cpu_us, get.read, range.cpu_us,
        );
        let text = format!("{cpu_us:.1} us, {rate:.0}/s, {written:.0} B written, {} stored", mib(stored));
        Ok(Cost { value: cpu_us, text })
    }

    /// Returns the usage per read in one round.
    async fn read(&mut self, read: Read) -> Result<Usage> {
        self.seed += 1 << 32;
        let client = &self.cluster.client;
        let request = async |(): &mut (), number| {
            let number = scatter(self.seed + number, self.items);
            match read {
                Read::Get => get(client, KEYS.address(number)).await,
                Read::Range => {
                    let page = client.range(KEYS.address(number - number % 10)).limit(10).send().await?;
                    ensure!(page.items.len() == 10, "the page has {} items", page.items.len());
                    Ok(())
                }
            }
        };
        Ok(closed_loop(&self.cluster, self.options.round(3), &mut [(); 32], request).await?.per_operation)
    }

    fn peak_memory(&self) -> Result<f64> {
        let process = Process::new(self.cluster.nodes.monitored_processes()[0].pid.try_into()?)?;
        Ok(process.status()?.vmhwm.context("the server has exited")? as f64 * KIB as f64)
    }

    /// Kills the node while its write buffers are in use, and measures the time until it serves an item again.
    async fn restart(&mut self) -> Result<Cost> {
        let count = self.options.scaled((256 * MIB / (self.value_bytes + 256)) as u64);
        fill(&self.cluster.client, KEYS, self.items..self.items + count, self.value_bytes).await?;
        self.items += count;
        self.cluster.nodes.apply("n1", NodeAction::Kill)?;
        let started = Instant::now();
        self.cluster.nodes.apply("n1", NodeAction::Restart)?;
        wait_for("the node to serve", async || get(&self.cluster.client, KEYS.address(self.items - 1)).await).await?;
        let seconds = started.elapsed().as_secs_f64();
        self.cluster.wait_until_idle().await?;
        let read = mib(self.cluster.usage()?.read);
        Ok(Cost { value: seconds, text: format!("{seconds:.1} s, {read} read until idle") })
    }

    async fn back_up(&self) -> Result<Cost> {
        let cli = Cli::new(self.options, &self.cluster)?;
        let backup = cli.measure(&cli.init("repository").await?).await?;
        ensure!(backup.number("/items")? >= self.items as f64, "items are missing: {}", backup.output);
        fs::remove_dir_all(self.cluster.nodes.profile().with_file_name("repository"))?;
        let cpu_us = (backup.cpu_seconds + backup.server_cpu_seconds) * 1e6 / self.items as f64;
        Ok(Cost { value: cpu_us, text: format!("{cpu_us:.1} us, {backup}") })
    }

    /// Adds the spare node, which takes half of the partitions.
    async fn move_half(&mut self) -> Result<Cost> {
        let before = self.cluster.usage()?;
        let started = Instant::now();
        let flags = format!("--add n2={}", self.cluster.nodes.control_address(1));
        Cli::new(self.options, &self.cluster)?.change_layout(&flags).await?;
        let seconds = started.elapsed().as_secs();
        let cpu_us = (self.cluster.usage()? - before).cpu_us / (self.items / 2) as f64;
        self.read(Read::Get).await?;
        let moved = mib(self.cluster.stored_bytes("n2")?);
        Ok(Cost { value: cpu_us, text: format!("{cpu_us:.1} us, {seconds} s for {moved}") })
    }
}

/// Evicts the table and blob files below `dir` from the page cache. Skips the files that the node has just removed.
fn evict(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            evict(&path);
        } else if path.extension().is_some_and(|suffix| suffix == "sst" || suffix == "blob")
            && let Ok(file) = File::open(path)
        {
            fadvise(file, 0, None, Advice::DontNeed).expect("the advice is valid for a regular file");
        }
    }
}
