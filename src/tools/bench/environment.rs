//! Discovery of the benchmark environment: the machine, the cluster and the local server processes (Linux only).
//!
//! A server process is found through the UDP port of its roster address: `/proc/net/udp` maps the port to a socket, and
//! `/proc/PID/fd` maps the socket to a process. The resource usage of remote nodes cannot be measured, and nodes that
//! share a process, as in `quorate dev`, are measured together. Both cases produce a warning.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::time::SystemTime;

use procfs::process::{FDTarget, all_processes};
use procfs::{CpuInfo, Current as _, Meminfo};
use quorate_client::{Client, ClientError};
use quorate_protocol::ring::Roster;
use quorate_protocol::types::HostPort;

use crate::observer::MonitoredProcess;
use crate::report::{ClusterInfo, MachineInfo, REPORT_FORMAT, Report, RunReport};

/// The server processes of a cluster that run on this machine, whose CPU and memory usage a benchmark can therefore
/// measure.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalServers {
    /// The server processes that were found, sorted by node name.
    pub monitored: Vec<MonitoredProcess>,
    /// Warnings about nodes that are remote, are not visible to this user, or share a process.
    pub warnings: Vec<String>,
}

impl LocalServers {
    /// Finds the local processes that listen on the addresses of the cluster's members.
    #[must_use]
    pub fn discover(roster: &Roster) -> Self {
        let nodes = roster.members().iter().map(|member| (member.name.clone(), &member.address));
        Self::find(nodes.collect(), &SocketTable::udp())
    }

    /// Finds the local processes that listen on the given TCP addresses.
    #[must_use]
    pub fn discover_listeners(addresses: &[HostPort]) -> Self {
        let nodes = (1..).zip(addresses).map(|(number, address)| (format!("server {number}"), address));
        let mut servers = Self::find(nodes.collect(), &SocketTable::tcp());
        if !servers.monitored.is_empty() {
            servers.warnings.push("only the processes behind --endpoint count as servers in the CPU time".to_owned());
        }
        servers
    }

    fn find(mut nodes: Vec<(String, &HostPort)>, sockets: &SocketTable) -> Self {
        nodes.sort();
        let (local_nodes, remote_nodes): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|(_, address)| local_addresses(address).next().is_some());
        let mut warnings = Vec::new();
        if !remote_nodes.is_empty() {
            let names: Vec<String> = remote_nodes.iter().map(|(name, address)| format!("{name} ({address})")).collect();
            warnings.push(format!(
                "{} not on this machine; the CPU and memory usage of remote nodes is not measured, so use their \
                 quorate_* and process_* metrics",
                names_with_verb(&names)
            ));
        }
        let wanted: BTreeMap<u64, &str> = local_nodes
            .iter()
            .filter_map(|(name, address)| {
                Some((local_addresses(address).find_map(|at| sockets.inode(at))?, name.as_str()))
            })
            .collect();
        let owners = socket_owners(&wanted);
        let hidden: Vec<String> = local_nodes
            .iter()
            .filter(|(name, _)| !owners.values().any(|names| names.contains(&name.as_str())))
            .map(|(name, address)| format!("{name} ({address})"))
            .collect();
        if !hidden.is_empty() {
            warnings.push(format!(
                "{} not included in CPU and memory usage: cannot find the server process; run this command as the \
                 user that runs the nodes, or as root",
                names_with_verb(&hidden)
            ));
        }
        let mut monitored = Vec::new();
        for (pid, names) in owners {
            let name = names.join("+");
            if names.len() > 1 {
                warnings.push(format!(
                    "{} run in one process ({pid}), so their CPU and memory usage is reported together",
                    names.join(", ")
                ));
            }
            monitored.push(MonitoredProcess { name, pid, is_server: true });
        }
        monitored.sort_by(|a, b| a.name.cmp(&b.name));
        Self { monitored, warnings }
    }
}

fn names_with_verb(names: &[String]) -> String {
    format!("{} {}", names.join(", "), if names.len() == 1 { "is" } else { "are" })
}

/// Returns whether `ip` belongs to this machine, by trying to bind a socket to it.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns the addresses of this machine to which `address` resolves.
fn local_addresses(address: &HostPort) -> impl Iterator<Item = SocketAddr> {
    (address.host(), address.port()).to_socket_addrs().into_iter().flatten().filter(|at| is_local(at.ip()))
}

/// A table of this machine's sockets by address and inode, used to find the process that listens on a node's
/// address.
#[derive(Debug, Default)]
struct SocketTable(Vec<(SocketAddr, u64)>);

impl SocketTable {
    fn tcp() -> Self {
        let sockets = [procfs::net::tcp(), procfs::net::tcp6()].into_iter().flatten().flatten();
        let listeners = sockets.filter(|socket| socket.state == procfs::net::TcpState::Listen);
        Self(listeners.map(|socket| (socket.local_address, socket.inode)).collect())
    }

    fn udp() -> Self {
        let sockets = [procfs::net::udp(), procfs::net::udp6()].into_iter().flatten().flatten();
        Self(sockets.map(|socket| (socket.local_address, socket.inode)).collect())
    }

    /// Returns the inode of the socket bound to `address` or, failing that, to the wildcard address with the same port.
    fn inode(&self, address: SocketAddr) -> Option<u64> {
        let bound = |ip: IpAddr| {
            let wanted = SocketAddr::new(ip, address.port());
            self.0.iter().find(|(local, _)| *local == wanted).map(|(_, inode)| *inode)
        };
        let any_v6 = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
        bound(address.ip()).or_else(|| bound(Ipv4Addr::UNSPECIFIED.into())).or_else(|| bound(any_v6))
    }
}

/// Maps each process ID to the sorted names of the nodes whose sockets it holds. Skips inaccessible processes.
fn socket_owners<'a>(wanted: &BTreeMap<u64, &'a str>) -> BTreeMap<u32, Vec<&'a str>> {
    let mut owners: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for process in all_processes().into_iter().flatten().flatten() {
        for file in process.fd().into_iter().flatten().flatten() {
            let FDTarget::Socket(inode) = file.target else { continue };
            if let (Some(name), Ok(pid)) = (wanted.get(&inode), u32::try_from(process.pid())) {
                owners.entry(pid).or_default().push(name);
            }
        }
    }
    for names in owners.values_mut() {
        names.sort_unstable();
        names.dedup();
    }
    owners
}

impl MachineInfo {
    /// Detects the CPU, memory and kernel of this machine.
    #[must_use]
    pub fn detect() -> Self {
        let cpu = CpuInfo::current().ok().and_then(|cpus| cpus.model_name(0).map(str::to_owned));
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        Self {
            cpu: cpu.unwrap_or_else(|| "unknown".to_owned()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: Meminfo::current().map_or(0, |memory| memory.mem_total),
            kernel: format!("{} {}", std::env::consts::OS, release.trim()).trim().to_owned(),
        }
    }
}

impl ClusterInfo {
    /// Queries every node for its version and durability mode.
    ///
    /// An unreachable node is reported as `unknown`, so that a cluster can be benchmarked while a node is down.
    pub async fn query(client: &Client) -> Self {
        let view = client.view();
        let mut durability = Vec::new();
        let mut versions = Vec::new();
        for member in view.roster.members() {
            let request = async { client.admin(member.id).await?.status().await };
            let unknown = |error: ClientError| {
                tracing::warn!(node = member.name, %error, "failed to query the status of a node");
                ("unknown".to_owned(), "unknown".to_owned())
            };
            let status = request.await.map(|status| (status.durability, status.version));
            let (durable, version) = status.unwrap_or_else(unknown);
            durability.push(durable);
            versions.push(version);
        }
        for values in [&mut durability, &mut versions] {
            values.sort();
            values.dedup();
        }
        Self {
            nodes: view.roster.members().len(),
            partitions: view.parameters.partitions,
            replicas: view.parameters.replicas,
            read_quorum: client.quorums().read.unwrap_or(view.read_quorum),
            write_quorum: client.quorums().write.unwrap_or(view.write_quorum),
            durability,
            versions,
        }
    }
}

impl Report {
    /// Creates a report of benchmark runs that have just finished on this machine, without reference measurements of
    /// QUIC and RocksDB. `commit` identifies the build.
    #[must_use]
    pub fn new(cluster: ClusterInfo, runs: Vec<RunReport>, commit: &str) -> Self {
        Self {
            format: REPORT_FORMAT,
            created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            command: std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect(),
            program: format!("quorate {} ({commit})", env!("CARGO_PKG_VERSION")),
            machine: MachineInfo::detect(),
            cluster,
            runs,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::Member;
    use quorate_protocol::types::NodeId;

    use super::*;

    #[test]
    fn local_nodes_are_found_by_port_and_remote_nodes_warn() {
        let sockets: Vec<UdpSocket> = ["127.0.0.1:0", "0.0.0.0:0", "[::1]:0"]
            .iter()
            .filter_map(|address| UdpSocket::bind(address).ok())
            .collect();
        let mut members = Vec::new();
        for (n, socket) in (1_u8..).zip(&sockets) {
            let mut address = socket.local_addr().unwrap();
            if address.ip().is_unspecified() {
                address.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            members.push((n, address));
        }
        // An address reserved for documentation, which is never local.
        members.push((9, "192.0.2.9:7400".parse().unwrap()));
        let member = |(n, address): &(u8, SocketAddr)| Member {
            id: NodeId::new(u128::from(*n)),
            name: format!("n{n}"),
            zone: String::new(),
            weight: 100,
            address: (*address).into(),
        };
        let roster = Roster::new(members.iter().map(member).collect()).unwrap();
        let servers = LocalServers::discover(&roster);
        assert_eq!(servers.monitored.len(), 1, "{servers:?}");
        assert_eq!(servers.monitored[0].pid, std::process::id());
        assert!(servers.monitored[0].name.starts_with("n1+n2"), "{servers:?}");
        assert!(servers.warnings.iter().any(|warning| warning.contains("n9 (192.0.2.9:7400) is not on this machine")));
        assert!(servers.warnings.iter().any(|warning| warning.contains("one process")), "{servers:?}");
    }

    #[test]
    fn detected_machine_has_cores_memory_and_kernel() {
        let machine = MachineInfo::detect();
        assert!(machine.cores >= 1 && machine.memory_bytes > 0 && machine.kernel.len() > 5, "{machine:?}");
    }
}
