//! Sample values for tests, which override the fields that matter to them with struct update syntax.

use bytes::Bytes;

use crate::ring::{Member, Roster};
use crate::settings::NodeSettings;
use crate::types::{BootGeneration, Hlc, NodeId, WriteId};
use crate::version::{Dot, Version, WriteOrigin};
use crate::wire::{NodeFormats, NodeHealth, NodeStatus};

impl Version {
    /// Returns an empty value that never expires. Its timestamp and checksum are zero.
    #[must_use]
    pub fn sample(dot: Dot, write_id: WriteId) -> Self {
        Self::new(dot, Hlc::ZERO, WriteOrigin::new(write_id, 0), Bytes::new())
    }
}

impl Member {
    /// Returns the member `n{id}`, which has weight 1, no zone and the loopback port 7000 + `id`.
    #[must_use]
    pub fn sample(id: u16) -> Self {
        let address = ([127, 0, 0, 1], 7000 + id).into();
        Self { id: NodeId::new(id.into()), name: format!("n{id}"), zone: String::new(), weight: 1, address }
    }
}

impl Roster {
    /// Returns the roster of the sample members with these IDs.
    #[must_use]
    pub fn sample(ids: impl IntoIterator<Item = u16>) -> Self {
        Self::new(ids.into_iter().map(Member::sample).collect()).expect("the IDs are distinct")
    }
}

impl NodeStatus {
    /// Returns the status of a healthy node named `n1` that has no peers.
    #[must_use]
    pub fn sample() -> Self {
        Self {
            node: NodeId::new(1),
            name: "n1".to_owned(),
            version: "0.1.0".to_owned(),
            cluster: None,
            layout: None,
            role: "member".to_owned(),
            partitions: 64,
            partitions_total: 64,
            shards: 1,
            durability: "sync".to_owned(),
            unverified: false,
            disk_level: "normal".to_owned(),
            disk_free: 1 << 40,
            disk_reserve: 1 << 30,
            stored_bytes: 3 << 20,
            live_bytes: 2 << 20,
            obsolete_bytes: 1 << 20,
            hints: 0,
            hint_bytes: 0,
            key_hints: 0,
            repair_age_ms: Some(6_000),
            unrepaired_partitions: 0,
            clock_skew_ms: 0,
            uptime_s: 5,
            resolve_errors: Vec::new(),
            s3_plain_http: false,
            formats: NodeFormats::default(),
            majority_loss_partitions: 0,
            settings: NodeSettings::default(),
            health: NodeHealth::default(),
            backups: None,
            purge: None,
            generation: BootGeneration::new(1),
            peers: Vec::new(),
        }
    }
}
