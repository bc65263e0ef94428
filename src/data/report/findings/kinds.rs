//! The kinds of findings, each with its stable name, usual severity, effect on users and remedies.
//!
//! `src/docs/reference/findings.md` is generated from them, including their comments.

use serde::{Deserialize, Serialize};

use super::Severity;

/// The parts of a finding that follow from its kind.
#[derive(Debug, Clone, Copy)]
pub struct Advice {
    /// The sentences that say when the finding appears, after a leading space.
    pub condition: &'static str,
    /// The usual severity.
    pub severity: Severity,
    /// The page with the procedure, relative to `src/docs/operate`.
    pub procedure: &'static str,
    /// The effect on users.
    pub effect: &'static str,
    /// The remedies, the safest first.
    pub remedies: &'static [&'static str],
}

macro_rules! kinds {
    ($(
        $(#[doc = $condition:literal])+
        $kind:ident = $name:literal, $severity:ident, $procedure:literal, $effect:literal, [$($remedy:literal),* $(,)?];
    )*) => {
        /// The kind of a finding. Findings of equal severity are shown in this order.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(into = "&'static str", try_from = "String")]
        pub enum FindingKind {
            $($(#[doc = $condition])+ $kind,)*
        }

        impl FindingKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the name in JSON output, metric labels and the manual.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            /// Returns the description of this kind.
            #[must_use]
            pub const fn advice(self) -> Advice {
                match self {
                    $(Self::$kind => Advice {
                        condition: concat!($($condition),+),
                        severity: Severity::$severity,
                        procedure: $procedure,
                        effect: $effect,
                        remedies: &[$($remedy,)*],
                    },)*
                }
            }
        }
    };
}

kinds! {
    /// No member reaches a read quorum, a write quorum or a majority of the owners of some partitions.
    NoQuorum = "no_quorum", Critical, "runbook.md#node-down",
        "in those partitions, strict requests, .cas tables and S3 can fail, and sloppy reads can fail or be stale",
        ["bring back the owners that are down, repair the links between them, and let unverified ones catch up"];
    /// Most owners of a partition have lost data.
    MajorityLoss = "majority_loss", Critical, "runbook.md#majority-loss",
        "all tables may lack acknowledged writes in those partitions, and their linearizable items are unavailable",
        ["if no original disk is left, start all members, and give up those writes with `quorate cluster accept-loss`"];
    /// Some items have too few readable copies for a repair.
    DataLoss = "data_loss", Critical, "runbook.md#lost-data",
        "requests for those items and their objects fail; the unreadable copies are kept and tried again",
        [
            "list them with `quorate cluster losses`, and check the disks and mounts of all their owners",
            "if they stay unreadable, give them up with `quorate cluster accept-loss`, and restore them from a backup",
        ];
    /// A member does not respond, or has an empty or foreign data directory. It is only a warning if healing is due,
    /// running or done.
    NodeDown = "node_down", Critical, "runbook.md#node-down",
        "its partitions have one replica less, and stay available while their other owners form a quorum",
        [
            "unless it is restarting, read `journalctl -u quorate -n 100` on it and start it; it catches up by itself",
            "if it is running, check its certificate, and that its UDP ports can be reached",
        ];
    /// Missing copies cannot be rebuilt.
    HealingBlocked = "healing_blocked", Critical, "runbook.md#healing",
        "the missing copies are not rebuilt, so another failure can make their partitions unavailable",
        ["bring back the nodes that are down, or fix the reported cause; see src/docs/operate/runbook.md#healing"];
    /// An out node is absent. Until it is written off, it is critical after an hour if purging needs a person, and
    /// after three days in any case.
    NodeOut = "node_out", Warning, "runbook.md#healing",
        "until it is written off, no tombstone is purged, and it counts toward the quarter that may be absent",
        ["start it with its old disk; it takes its share back by itself"];
    /// The data disk of a member hangs or fails, a thread is stalled, or no file descriptor is left.
    NodeUnhealthy = "node_unhealthy", Critical, "runbook.md#unhealthy-node",
        "the node fails its readiness probes, requests through it can fail, and its partitions have one replica less",
        ["check the disk with `dmesg` and `iostat -xz 5 3`; the node recovers by itself once the disk works"];
    /// RocksDB has held back the writes of a member for 8 seconds, because flushes or compactions are behind.
    WriteStall = "write_stall", Critical, "runbook.md#slow-disk",
        "requests that need the node wait or time out; it is unready if most members have no stall",
        [
            "lower the write rate, and wait; do not restart the node, which would discard the running compaction",
            "check with `iostat -xz 5 3` whether the disk is saturated; if so, use a faster one or add a node",
        ];
    /// A member responds, but its broken links leave it without a quorum in some partitions.
    NodeIsolated = "node_isolated", Critical, "runbook.md#node-down",
        "requests that the node coordinates for those partitions can fail, although it responds",
        ["repair the links that link_down reports; until then, send requests to other nodes"];
    /// A node with an empty, restored or outdated directory waits for other members.
    NodeNotAdmitted = "node_not_admitted", Critical, "runbook.md#restored-disk",
        "the node rejects requests until it reaches up to three members that kept their disks, or all members",
        ["start the members that are down"];
    /// Members reject a second process with the certificate of a member. It is only a warning, with its own remedy, if
    /// they reject a node that is removed, revoked, unknown, incompatible or of another cluster.
    PeerRejected = "peer_rejected", Critical, "runbook.md#rejected-peer",
        "if some members accept one of the two processes and some the other, acknowledged writes can be lost",
        [
            "on the host that is not the member, run `systemctl disable --now quorate`; if it is the accepted one, \
             first confirm that `quorate cluster can-stop NODE` succeeds",
            "a host that was rejected stays so until it has been off for 30 s; to keep it, see \
             src/docs/operate/runbook.md#rejected-peer",
        ];
    /// A disk is below its reserve.
    DiskFull = "disk_full", Critical, "runbook.md#disk-full",
        "the node rejects new values; reads and deletes still work",
        ["grow the volume, or delete files outside the data directory", "add a node, or delete data"];
    /// A chunk directory lacks space or inodes.
    ChunkDirFull = "chunk_dir_full", Critical, "runbook.md#chunk-directory",
        "the node rejects new chunks of objects; other writes, reads and deletes still work",
        ["grow the volume of `storage.chunk_dir`, or delete other files on it", "add a node, or delete objects"];
    /// A clock is off by over five minutes. Between one and five minutes, it is only a warning.
    ClockSkew = "clock_skew", Critical, "runbook.md#clock-skew",
        "beyond five minutes, other owners must coordinate its last-writer-wins writes and its requests with a TTL",
        ["check `timedatectl` and `chronyc tracking` on the node, and fix its time; it needs no restart"];
    /// The CA expires within 30 days. It is critical in the last 7.
    CaExpiring = "ca_expiring", Warning, "certificates.md",
        "when it expires, no node or client can connect, and the whole cluster stops",
        ["replace the CA and all certificates, as described in src/docs/operate/certificates.md"];
    /// A node's certificate expires within 30 days. It is critical in the last 7.
    NodeCertificateExpiring = "node_certificate_expiring", Warning, "runbook.md#certificate-problems",
        "when it expires, neither clients nor members can connect to the node",
        ["run `quorate cert renew NAME`, and install the key and the certificate; the node needs no restart"];
    /// The certificate in `s3.certificate` expires within 30 days. It is critical in the last 7.
    S3CertificateExpiring = "s3_certificate_expiring", Warning, "runbook.md#certificate-problems",
        "when it expires, S3 clients refuse to connect to the node",
        ["renew it with its issuer, and replace the files in `s3.certificate` and `s3.key`; no restart is needed"];
    /// The certificate in `dynamodb.certificate` expires within 30 days. It is critical in the last 7.
    DynamoDbCertificateExpiring = "dynamodb_certificate_expiring", Warning, "runbook.md#certificate-problems",
        "when it expires, DynamoDB clients refuse to connect to the node",
        ["renew it with its issuer, and replace the files in `dynamodb.certificate` and `dynamodb.key`"];
    /// A client certificate that is in use expires within 30 days. Only an administrator sees whose.
    ClientCertificateExpiring = "client_certificate_expiring", Warning, "runbook.md#certificate-problems",
        "when a certificate expires, the applications that use it cannot connect",
        ["run `quorate cert renew NAME`, and install the files; `quorate status` shows administrators the names"];
    /// The certificate of the command expires within 30 days. It is critical in the last 7.
    OwnCertificateExpiring = "own_certificate_expiring", Warning, "runbook.md#certificate-problems",
        "when it expires, the commands and applications that use it cannot connect",
        ["run `quorate cert renew NAME` on the host with the CA key, and install the key and the certificate"];
    /// The certificate files of a node are invalid.
    CertificateReloadFailing = "certificate_reload_failing", Warning, "runbook.md#certificate-problems",
        "the node keeps its previous certificate, but would not start again",
        ["do not restart the node; read `journalctl -u quorate -g certificate -n 5`, and install matching files"];
    /// Tokens or S3 keys expire within 14 days. Only an administrator sees which.
    CredentialsExpiring = "credentials_expiring", Warning, "access-control.md",
        "the requests of applications that still use them will be refused",
        ["find them with `quorate access list`, add new ones, switch the applications over, and revoke the old ones"];
    /// The last backup of a repository cannot be restored.
    BackupCorrupt = "backup_corrupt", Critical, "backup.md",
        "that backup cannot be restored",
        ["run `quorate backup create`, and check the storage of the repository"];
    /// The last backup of a repository is overdue, by default over an hour old.
    BackupStale = "backup_stale", Critical, "runbook.md#missing-backups",
        "a restore from that repository would lose all later writes",
        ["find out why the scheduled backup fails or does not run, and run `quorate backup create`"];
    /// The last backup of a repository is not a snapshot, or lacks unreadable items.
    BackupDegraded = "backup_degraded", Warning, "runbook.md#missing-backups",
        "a restore from it would lack unreadable items, or have items from different times",
        ["read the output of the backup or `quorate backup list --json`, and resolve the other findings"];
    /// A node has a corrupt or unreadable block, record or chunk file that is not repaired yet.
    DatabaseCorrupt = "database_corrupt", Warning, "runbook.md#corruption",
        "other owners serve the affected items, which have one copy fewer until they are repaired",
        ["check the disk with `dmesg` and `smartctl`, and start any member that is down, which a repair may need"];
    /// A chunk directory has stopped responding, or had an I/O error or a corrupt file in the last ten minutes. It is
    /// critical while the whole disk fails.
    ChunkDirFailing = "chunk_dir_failing", Warning, "runbook.md#chunk-directory",
        "other owners serve the affected chunks, which have one copy fewer",
        ["read the node's log and `dmesg`; check the permissions and the disk of the chunk directory"];
    /// A read of a database file has failed in the last ten minutes.
    DatabaseReadErrors = "database_read_errors", Warning, "runbook.md#unhealthy-node",
        "other owners serve the items that the node cannot read",
        ["read the node's log, which names the file, and check the disk with `dmesg` and `smartctl`"];
    /// A node may lack acknowledged writes.
    NodeUnverified = "node_unverified", Warning, "runbook.md#unverified-node",
        "the node does not count toward read quorums until anti-entropy with all other owners has completed",
        ["repair any link_down of the node, start any member that is down, and wait; stop no other node meanwhile"];
    /// Two running members are not connected. If only a shard port fails, the finding names it.
    LinkDown = "link_down", Warning, "runbook.md#node-down",
        "requests that the node coordinates have fewer replicas to choose from, and can be slow or fail",
        ["unless a node has just started, check the addresses of both and that their UDP ports can be reached"];
    /// A node has lost at least 3% of its recent packets to another.
    LossyLink = "lossy_link", Warning, "runbook.md#lossy-link",
        "requests that need those links wait for retransmissions, and repairs and moves are slow",
        ["check the network of the node that the lines have in common, with `ip -s link` and `netstat -su`"];
    /// An fsync takes 250 ms, or 25 ms and five times as long as on the fastest node.
    SlowDisk = "slow_disk", Warning, "runbook.md#slow-disk",
        "writes that need the node are slow, and all are if another owner also becomes slow or fails",
        ["check the disk with `iostat -xz 5 3` and `dmesg`, and the limits of a cloud volume"];
    /// A partition has over 1 GiB, and four times the median.
    PartitionSkew = "partition_skew", Warning, "requests.md#hot-keys",
        "its owners fill up first and take longer to rebuild; a key with all its sort keys cannot be split",
        ["find the busy keys with `quorate top --keys`, and spread their items over more keys, stripes or buckets"];
    /// Two members have different metadata.
    MetadataMismatch = "metadata_mismatch", Warning, "runbook.md#metadata-mismatch",
        "the nodes may route requests or enforce access differently",
        ["wait, since a change spreads within seconds", "read `journalctl -u quorate -p warning` on both nodes"];
    /// A setting that should agree differs between nodes.
    SettingsDiffer = "settings_differ", Warning, "settings.md",
        "guarantees or limits depend on the nodes that handle a request",
        [
            "for a cluster setting, wait, since a change spreads within seconds",
            "otherwise make the configurations agree, and restart each node when `quorate cluster can-stop` allows it",
        ];
    /// A configured host name does not resolve.
    ResolveFailure = "resolve_failure", Warning, "addresses.md",
        "the node may not find the other members, or be found by them, after an address changes",
        ["correct the DNS record, or the `advertise` or `seeds` setting"];
    /// A quorum needs every owner.
    NodeFailureNotSurvived = "node_failure_not_survived", Warning, "runbook.md#adding-a-node",
        "while any owner is down or restarts, requests for its partitions can fail",
        ["use at least three nodes and three replicas, with quorums below the number of replicas"];
    /// One of several zones has too many owners of some partitions.
    ZoneFailureNotSurvived = "zone_failure_not_survived", Warning, "runbook.md#lost-zone",
        "while that zone is down, requests for those partitions can fail",
        ["spread the nodes over at least three zones, with `quorate cluster change --add NAME=ADDR --zone NAME=ZONE`"];
    /// There are fewer nodes than replicas.
    TooFewNodes = "too_few_nodes", Warning, "runbook.md#adding-a-node",
        "data has fewer copies than the replication factor",
        ["add nodes with `quorate cluster change --add NAME=ADDR`"];
    /// The partitions are too few to balance.
    TooFewPartitions = "too_few_partitions", Warning, "sizing.md#partitions",
        "some nodes store more data and serve more requests than their weights ask for",
        ["grow with larger nodes instead of more; only a new cluster can have more partitions"];
    /// `cluster pause` is in effect.
    RebalancePaused = "rebalance_paused", Warning, "runbook.md#other-changes",
        "no partition moves, so new nodes take no load and missing replicas are not rebuilt",
        ["run `quorate cluster resume`"];
    /// The purge horizon is over three times as old as `purge_after`.
    PurgeStalled = "purge_stalled", Warning, "runbook.md#stalled-purge-horizon",
        "nothing is lost, but tombstones use disk space and slow down range reads",
        ["bring back or repair the member that is named; after a restart, repair or layout change, wait"];
    /// `cluster enable-formats` was interrupted.
    UpgradeIncomplete = "upgrade_incomplete", Warning, "versions.md#enabling-new-formats",
        "the features of the new release are refused, and nodes can no longer be rolled back",
        ["start all members, upgrade each as `quorate cluster can-stop` allows, and repeat \
          `quorate cluster enable-formats`"];
    /// S3 is served to other hosts without TLS.
    S3WithoutTls = "s3_without_tls", Warning, "proxies.md#s3-api",
        "objects can be read and changed on the network",
        ["enable `s3.tls`, or listen only on loopback behind a proxy that terminates TLS"];
    /// The DynamoDB API is served to other hosts without TLS.
    DynamoDbWithoutTls = "dynamodb_without_tls", Warning, "runbook.md#dynamodb-api",
        "items can be read, and requests repeated, on the network",
        ["enable `dynamodb.tls`, or listen only on loopback behind a proxy that terminates TLS"];
    /// A node has not joined a cluster.
    NodeWaiting = "node_waiting", Warning, "runbook.md#adding-a-node",
        "the node serves no data",
        ["if it is a new node, add it with `quorate cluster change --add NAME=ADDR`"];
    /// Copies are being rebuilt.
    Healing = "healing", Info, "runbook.md#healing",
        "some partitions have one replica less until their copies are rebuilt",
        [];
    /// An out node responds again. It is a warning if the return is blocked.
    NodeReturning = "node_returning", Info, "runbook.md#healing",
        "the node owns no partitions, so the others store and serve its share",
        [];
    /// The failures of nodes and zones that the layout survives.
    FailureTolerance = "failure_tolerance", Info, "runbook.md#lost-zone",
        "requests keep working through a failure that it survives, if the other nodes are healthy",
        [];
    /// Any one node could be healed.
    HealingReady = "healing_ready", Info, "runbook.md#healing",
        "the failure of one node needs no immediate action",
        [];
    /// Some node could not be healed.
    HealingUnavailable = "healing_unavailable", Info, "runbook.md#healing",
        "the data of such a node has one copy fewer until a person acts",
        [];
    /// No backup has been recorded.
    NoBackup = "no_backup", Info, "runbook.md#missing-backups",
        "replication does not protect against a mistaken delete or the loss of a site",
        ["schedule `quorate backup run`"];
    /// R + W is not above N. An administrator has allowed that with `--allow-stale-reads`.
    QuorumsDoNotOverlap = "quorums_do_not_overlap", Info, "settings.md",
        "strict reads can miss acknowledged writes, and return deleted values",
        ["run `quorate cluster set read_quorum=default write_quorum=default`"];
    /// A node without `shards` would need more ports after a disk replacement.
    ShardCountNotSet = "shard_count_not_set", Info, "install.md#ports",
        "if those ports are closed when the node loses its disk, it rejoins but cannot serve",
        ["set `shards` to the present count in the node's configuration, or open those ports"];
    /// No seed of a node is the address of another member.
    StaleSeeds = "stale_seeds", Info, "runbook.md#adding-a-node",
        "if the node loses its disk, it cannot rejoin by itself",
        ["repeat `quorate config init` with all nodes, and install the node's quorate.env; it needs no restart now"];
    /// The profile of the command lists an address that is not a member, or only one of several members.
    StaleProfile = "stale_profile", Info, "runbook.md#adding-a-node",
        "clients with this profile may connect more slowly, or not at all while the listed nodes are down",
        ["list the current members in the profile; `quorate config init` with all nodes rewrites those that it wrote"];
}

impl From<FindingKind> for &'static str {
    fn from(kind: FindingKind) -> Self {
        kind.as_str()
    }
}

impl TryFrom<String> for FindingKind {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let kind = Self::ALL.iter().copied().find(|kind| kind.as_str() == name);
        kind.ok_or_else(|| format!("unknown kind of finding {name:?}"))
    }
}
