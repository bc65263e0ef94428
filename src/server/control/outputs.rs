//! The execution of the outputs of the state machine.
//!
//! Once the shards have started, all writes run on a blocking thread, so that a slow disk cannot delay the replies to
//! liveness probes.

use quorate_protocol::control::{ControlOutput, ControlRecord, ControlRecords, ReportRound, StopReason};
use quorate_protocol::ring::ClusterMetadata;
use quorate_protocol::types::{PartitionId, plural};
use quorate_storage::{MetaError, Store};

use super::{ControlDriver, events, rejoin};
use crate::audit::{Action, AuditOutcome};
use crate::error::NodeError;
use crate::startup_phase::NodePhase;
use crate::state::inbox::ShardInput;

/// Reads the records of the state machine.
pub(crate) fn load_records(store: &Store) -> Result<ControlRecords, MetaError> {
    let mut records = ControlRecords::new();
    for record in ControlRecord::ALL {
        records.extend(store.meta().record(record.as_str())?.map(|bytes| (record, bytes)));
    }
    Ok(records)
}

/// Runs a write on a blocking thread, and waits for its result.
pub(super) async fn write<T: Send + 'static>(write: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(write).await;
    result.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))
}

impl ControlDriver {
    /// Executes all outputs in order. After an error, the state machine is ahead of the disk, and the node must stop.
    pub(crate) async fn execute_outputs(&mut self) -> Result<(), NodeError> {
        while let Some(output) = self.control.next_output() {
            match output {
                ControlOutput::Persist(records) => {
                    let writer = self.store().meta_writer();
                    let records = records.into_iter().map(|(record, bytes)| (record.as_str(), bytes)).collect();
                    write(|| writer.put_records(records)).await?;
                }
                ControlOutput::RaiseFormat(level) => {
                    let writer = self.store().meta_writer();
                    write(move || writer.raise_format(level)).await?;
                }
                ControlOutput::StoreReplicaConfigs(configs) => {
                    let records = configs.iter().map(|(partition, config)| (*partition, config.to_record()));
                    self.store().put_replica_configs(records)?;
                }
                ControlOutput::CreatePartitions(partitions) => self.create_partitions(partitions).await?,
                ControlOutput::DropItems => self.drop_items()?,
                ControlOutput::Publish(snapshot) => self.publish(snapshot),
                ControlOutput::StartShards { is_new_disk } => self.start_serving(is_new_disk).await?,
                ControlOutput::TellShards(update) => self.cx.inboxes.notify(|| ShardInput::Update(update.clone())),
                ControlOutput::RequestReports(round) => self.request_reports(round).await,
                ControlOutput::Send(member, message) => self.cx.peers.send(member, &message),
                ControlOutput::Log(event) => events::log(event, &self.cx.local, &self.auditor),
                ControlOutput::Stop(reason) => self.stop(reason).await?,
            }
        }
        Ok(())
    }

    async fn create_partitions(&mut self, partitions: Vec<PartitionId>) -> Result<(), NodeError> {
        self.phase_reporter.enter(NodePhase::CreatingPartitions);
        let store = self.store.take().expect("the node stops when its store is gone");
        let created = write(move || store.create_partitions(&partitions)).await;
        let store =
            created.map_err(|error| NodeError::JoinFailed(format!("failed to create the partitions: {error}")))?;
        self.store = Some(store);
        Ok(())
    }

    fn drop_items(&self) -> Result<(), NodeError> {
        let partitions = self.store().partitions().len();
        self.store().drop_items()?;
        tracing::warn!(partitions, "discarded the outdated partitions and hints, because this node was written off");
        let change = format!("{} discarded {}", self.cx.local.config.name, plural(partitions, "outdated partition"));
        self.auditor.record_local(Action::new("cluster.heal", change), AuditOutcome::Ok);
        Ok(())
    }

    /// Passes the reports of the shards to the state machine. The request is the last output of its input.
    async fn request_reports(&mut self, round: ReportRound) {
        let reports: Vec<_> = self.cx.inboxes.reports().await.iter().map(|report| report.control).collect();
        if reports.len() == self.cx.inboxes.len() {
            self.control.handle_reports(self.cx.local.clock.now(), round, &reports);
        }
    }

    /// Returns the error with which the node stops, unless it has left the cluster.
    async fn stop(&mut self, reason: StopReason) -> Result<(), NodeError> {
        Err(match reason {
            StopReason::Left => {
                tracing::info!("this node has handed over all data and left the cluster; shutting down");
                self.has_left = true;
                return Ok(());
            }
            StopReason::Removed { by, metadata, recipients } => {
                rejoin::offer_removal(&self.cx, &metadata, &recipients).await;
                NodeError::Removed { by, metadata: Box::new(ClusterMetadata::clone(&metadata)) }
            }
            StopReason::WrittenOff => NodeError::WrittenOff,
            StopReason::StaleDisk(stale, remedy) => NodeError::StaleDirectory {
                path: self.cx.local.config.data_dir.clone(),
                epoch: stale.epoch,
                cluster_epoch: stale.cluster_epoch,
                remedy,
            },
            StopReason::RemovedSource { seed, member } => NodeError::RemovedSource { seed, member },
        })
    }
}
