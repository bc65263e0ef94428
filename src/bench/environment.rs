//! Where a run is made: the machine, the cluster, and the server processes on this machine (Linux).
//!
//! A server is found by the UDP port of its address on the roster: `/proc/net/udp` names the socket behind the port,
//! and `/proc/PID/fd` whose socket it is. A node elsewhere cannot be charged, and several nodes in one process, as
//! `quorate dev` has them, only together; both is said in words.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::SystemTime;

use procfs::process::{FDTarget, all_processes};
use procfs::{CpuInfo, Current as _, Meminfo};
use quorate_client::{Client, ClientError};
use quorate_protocol::ring::Roster;

use crate::observer::MonitoredProcess;
use crate::report::{ClusterInfo, MachineInfo, REPORT_FORMAT, Report, RunReport};

/// The server processes of a roster that run on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalServers {
    /// Those that were found, by name.
    pub monitored: Vec<MonitoredProcess>,
    /// What a reader has to know: nodes elsewhere, several nodes in one process.
    pub warnings: Vec<String>,
}

impl LocalServers {
    /// Looks for the processes behind the addresses of a roster.
    #[must_use]
    pub fn discover(roster: &Roster) -> Self {
        let mut nodes: Vec<(String, SocketAddr)> =
            roster.members().iter().map(|member| (member.name.clone(), member.address)).collect();
        nodes.sort();
        let (local_nodes, remote_nodes): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|(_, address)| is_local(address.ip()));
        let mut warnings = Vec::new();
        if !remote_nodes.is_empty() {
            let names: Vec<String> = remote_nodes.iter().map(|(name, address)| format!("{name} ({address})")).collect();
            warnings.push(format!(
                "{} not on this machine: what it costs there is not counted; watch quorate_* and process_* metrics of \
                 these nodes",
                names_with_verb(&names)
            ));
        }
        let sockets = UdpSockets::read();
        let wanted: BTreeMap<u64, &str> =
            local_nodes.iter().filter_map(|(name, address)| Some((sockets.inode(*address)?, name.as_str()))).collect();
        let owners = socket_owners(&wanted);
        let hidden: Vec<String> = local_nodes
            .iter()
            .filter(|(name, _)| !owners.values().any(|names| names.contains(&name.as_str())))
            .map(|(name, address)| format!("{name} ({address})"))
            .collect();
        if !hidden.is_empty() {
            warnings.push(format!(
                "{} not charged: the process cannot be seen; run this command as the user of the nodes, or as root",
                names_with_verb(&hidden)
            ));
        }
        let mut monitored = Vec::new();
        for (pid, names) in owners {
            let name = names.join("+");
            if names.len() > 1 {
                warnings.push(format!("{} are one process ({pid}): they are charged together", names.join(", ")));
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

/// Whether an address is one of this machine's: only then a socket can be bound to it.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok()
}

/// The UDP sockets of this machine: local address and inode.
#[derive(Debug, Default)]
struct UdpSockets(Vec<(SocketAddr, u64)>);

impl UdpSockets {
    fn read() -> Self {
        let sockets = [procfs::net::udp(), procfs::net::udp6()].into_iter().flatten().flatten();
        Self(sockets.map(|socket| (socket.local_address, socket.inode)).collect())
    }

    /// The socket that gets what is sent to an address of this machine: one that is bound to it, else to all addresses.
    fn inode(&self, address: SocketAddr) -> Option<u64> {
        let bound = |ip: IpAddr| {
            let wanted = SocketAddr::new(ip, address.port());
            self.0.iter().find(|(local, _)| *local == wanted).map(|(_, inode)| *inode)
        };
        let any_v6 = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
        bound(address.ip()).or_else(|| bound(Ipv4Addr::UNSPECIFIED.into())).or_else(|| bound(any_v6))
    }
}

/// Whose sockets they are: process to names, sorted. Processes that may not be looked into are left out.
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
    /// The machine that this program runs on.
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
    /// Asks every node how it is set. What one that does not answer has is `unknown`: a cluster may be measured while a
    /// node of it is down.
    pub async fn query(client: &Client) -> Self {
        let view = client.view();
        let (mut durability, mut versions) = (Vec::new(), Vec::new());
        for member in view.roster.members() {
            let request = async { client.admin(member.address).await?.status().await };
            let unknown = |error: ClientError| {
                tracing::warn!(node = member.name, %error, "a node does not say how it is set");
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
    /// A report of runs that this program has just made on this machine, without a floor. `commit` identifies the
    /// build.
    #[must_use]
    pub fn new(cluster: ClusterInfo, runs: Vec<RunReport>, commit: &str) -> Self {
        Self {
            format: REPORT_FORMAT,
            made_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            command: std::env::args().collect(),
            program: format!("quorate {} ({commit})", env!("CARGO_PKG_VERSION")),
            machine: MachineInfo::detect(),
            cluster,
            runs,
            baseline: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::Member;
    use quorate_protocol::types::NodeId;

    use super::*;

    #[test]
    fn own_sockets_are_found_by_their_ports_and_strangers_are_named() {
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
        // A documentation address: nobody's.
        members.push((9, "192.0.2.9:7400".parse().unwrap()));
        let member = |(n, address): &(u8, SocketAddr)| Member {
            id: NodeId::new(u128::from(*n)),
            name: format!("n{n}"),
            zone: String::new(),
            weight: 100,
            address: *address,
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
    fn machine_has_a_name() {
        let machine = MachineInfo::detect();
        assert!(machine.cores >= 1 && machine.memory_bytes > 0 && machine.kernel.len() > 5, "{machine:?}");
    }
}
