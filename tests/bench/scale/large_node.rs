//! The costs of one node with 2 GiB of memory, at a tenth of its full size and at its full size.
//!
//! A thread evicts the node's files from the page cache once per second. The costs at each tenth of the load are
//! printed in the format that `growth.py` reads.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use procfs::process::Process;
use quorate_bench::cluster::{LocalClusterOptions, NodeAction};
use quorate_protocol::types::Address;
use rustix::fs::{Advice, fadvise};
use serde_json::Value as Json;

use crate::cluster::{Cluster, Servers as _, default_nodes, ticks_to_us, wait_for};
use crate::load::{closed_loop, for_each, get, scatter, value};
use crate::{MIB, Options, ROUNDS, median};

/// The time limit of an insert, which must outlast a write stall.
const INSERT_TIMEOUT: Duration = Duration::from_secs(60);
/// The node counts as idle if it reads and writes fewer than `IDLE_BYTES` during this period.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
const IDLE_BYTES: u64 = 1 << 20;

pub(crate) async fn growth(options: &Options, items: u64, value_bytes: usize) -> Result<()> {
    let tenth = options.scaled(items / 100) * 10;
    for tenths in [1, 10] {
        let mut node = LoadedNode::start(options, value_bytes).await?;
        for _ in 1..tenths {
            node.grow(tenth).await?;
        }
        let insert_us = node.grow(tenth).await?;
        let mut get_us = Vec::new();
        for _ in 0..ROUNDS {
            get_us.push(node.read(Read::Get).await?);
        }
        println!("\n| Figure | {} items of {value_bytes} bytes |\n|---|---:|", node.items);
        println!("| CPU of an insert, with its compactions | {insert_us:.0} us |");
        println!("| CPU of an uncached get | {:.0} us |", median(get_us));
        println!("| Time from `kill -9` to a get | {:.1} s |", node.restart().await?.as_secs_f64());
        println!("| CPU per item of a full backup | {:.0} us |", node.back_up().await?);
        println!("| CPU per item of a move to a second node | {:.0} us |\n", node.move_half().await?);
    }
    Ok(())
}

/// Returns the address of an item. Each key has ten items.
fn address(number: u64) -> Address {
    let name = Bytes::from(format!("{number:012}"));
    Address::new("items".into(), name.slice(..11), name.slice(11..)).expect("the keys are short")
}

#[derive(Debug, Clone, Copy)]
enum Read {
    Get,
    Range,
}

/// A cluster of one member and one spare node. Its measurements return CPU time in microseconds per item or request.
struct LoadedNode<'a> {
    options: &'a Options,
    cluster: Cluster,
    /// The directory of the cluster, in which commands run.
    dir: PathBuf,
    items: u64,
    value_bytes: usize,
    /// The seed of the current round's keys, so that no round repeats those of another.
    seed: u64,
}

impl<'a> LoadedNode<'a> {
    async fn start(options: &'a Options, value_bytes: usize) -> Result<Self> {
        let nodes = LocalClusterOptions { nodes: 1, spare_nodes: 1, memory: Some("2 GiB"), ..default_nodes(options) };
        let cluster = Cluster::start(&nodes).await?;
        let dir = cluster.nodes.profile().with_file_name("");
        let profile = fs::read_to_string(cluster.nodes.profile())?;
        let profile = profile.replace("client.crt", "admin.crt").replace("client.key", "admin.key");
        fs::write(dir.join("admin.toml"), profile)?;
        let data_dir = dir.join("n1");
        thread::spawn(move || {
            while data_dir.exists() {
                for file in data_files(&data_dir).into_iter().flat_map(File::open) {
                    fadvise(file, 0, None, Advice::DontNeed).expect("the advice is valid for a regular file");
                }
                thread::sleep(Duration::from_secs(1));
            }
        });
        Ok(Self { options, cluster, dir, items: 0, value_bytes, seed: 0 })
    }

    async fn insert(&mut self, count: u64) -> Result<()> {
        let in_flight = (MIB / self.value_bytes).clamp(1, 256);
        for_each(self.items..self.items + count, in_flight, async |number| {
            let put = self.cluster.client.put(address(number), value(number, self.value_bytes));
            put.sibling().timeout(INSERT_TIMEOUT).send().await?;
            Ok(())
        })
        .await?;
        self.items += count;
        Ok(())
    }

    /// Inserts `count` items, and prints a point of the plot. Their cost includes the compactions that follow.
    async fn grow(&mut self, count: u64) -> Result<f64> {
        let before = self.cluster.cpu_us()?;
        self.insert(count).await?;
        self.wait_until_idle().await?;
        let insert_us = (self.cluster.cpu_us()? - before) / count as f64;
        let files = data_files(&self.dir.join("n1"));
        let stored: u64 = files.iter().flat_map(fs::metadata).map(|file| file.len()).sum();
        let get_us = self.read(Read::Get).await?;
        let range_us = self.read(Read::Range).await?;
        println!(
            "value_bytes={} items={} stored_bytes={stored} insert_us={insert_us:.1} get_us={get_us:.1} \
             range_us={range_us:.1}",
            self.value_bytes, self.items,
        );
        Ok(insert_us)
    }

    /// Runs one round of reads.
    async fn read(&mut self, read: Read) -> Result<f64> {
        self.seed += 1 << 32;
        let client = &self.cluster.client;
        let request = async |(): &mut (), number| {
            let number = scatter(self.seed + number, self.items);
            match read {
                Read::Get => get(client, address(number)).await,
                Read::Range => {
                    let page = client.range(address(number - number % 10)).limit(10).send().await?;
                    ensure!(page.items.len() == 10, "the page has {} items", page.items.len());
                    Ok(())
                }
            }
        };
        Ok(closed_loop(&self.cluster, self.options.round(3), &mut [(); 32], request).await?.cpu_us)
    }

    /// Kills the node while its write buffers are in use, and returns the time until it serves an item again.
    async fn restart(&mut self) -> Result<Duration> {
        self.insert(self.options.scaled((256 * MIB / (self.value_bytes + 256)) as u64)).await?;
        self.cluster.nodes.apply("n1", NodeAction::Kill)?;
        let started = Instant::now();
        self.cluster.nodes.apply("n1", NodeAction::Restart)?;
        wait_for("the node to serve", async || get(&self.cluster.client, address(self.items - 1)).await).await?;
        Ok(started.elapsed())
    }

    /// Makes a full backup. Its cost includes that of the command.
    async fn back_up(&self) -> Result<f64> {
        let cpu_us = || {
            let own = Process::myself()?.stat()?;
            anyhow::Ok(self.cluster.cpu_us()? + ticks_to_us((own.cutime + own.cstime).try_into()?))
        };
        self.run("backup init repository").await?;
        self.wait_until_idle().await?;
        let before = cpu_us()?;
        let backup: Json = serde_json::from_str(&self.run("backup create --repository repository --json").await?)?;
        let used = cpu_us()? - before;
        ensure!(backup["items"].as_u64() >= Some(self.items), "items are missing: {backup}");
        fs::remove_dir_all(self.dir.join("repository"))?;
        Ok(used / self.items as f64)
    }

    /// Adds the spare node, which takes half of the partitions.
    async fn move_half(&mut self) -> Result<f64> {
        let before = self.cluster.cpu_us()?;
        let change = format!("cluster change --add n2={} --admin-dir .", self.cluster.nodes.control_address(1));
        let plan = self.run(&change).await?;
        let layout = plan.split_whitespace().skip_while(|word| *word != "--commit").nth(1);
        let layout = layout.with_context(|| format!("no layout ID in {plan}"))?;
        self.run(&format!("{change} --commit {layout}")).await?;
        self.run("cluster progress --watch --admin-dir .").await?;
        let used = self.cluster.cpu_us()? - before;
        // This checks that the items can still be read.
        self.read(Read::Get).await?;
        Ok(used / (self.items / 2) as f64)
    }

    /// Runs a command as the administrator, and returns its output.
    async fn run(&self, line: &str) -> Result<String> {
        let mut command = Command::new(&self.options.server);
        command.args(["--profile", "admin.toml"]).args(line.split(' '));
        command.current_dir(&self.dir).env("QUORATE_BACKUP_KEY_FILE", "backup.key");
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "{line} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits until the member's flushes and compactions have ended.
    async fn wait_until_idle(&self) -> Result<()> {
        let member = Process::new(self.cluster.pids()[0].try_into()?)?;
        let io_bytes = || member.io().map(|io| io.rchar + io.write_bytes);
        wait_for("the node to become idle", async || {
            let before = io_bytes()?;
            tokio::time::sleep(IDLE_PERIOD).await;
            let bytes = io_bytes()? - before;
            ensure!(bytes < IDLE_BYTES, "it has read and written {bytes} bytes");
            Ok(())
        })
        .await
    }
}

/// Returns the table files and blob files below `path`. The node may remove any of them at any time.
fn data_files(path: &Path) -> Vec<PathBuf> {
    if path.extension().is_some_and(|suffix| suffix == "sst" || suffix == "blob") {
        return vec![path.to_owned()];
    }
    fs::read_dir(path).into_iter().flatten().flatten().flat_map(|entry| data_files(&entry.path())).collect()
}
