//! The definition of a stream, its ARN, and the parameter `StreamSpecification`.

use std::time::Duration;

use quorate_model::json::format_time;
use quorate_protocol::types::{WallTime, excerpt};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::{Value as Json, json};

use crate::error::Violations;
use crate::key::KeySchema;
use crate::tables::catalog::CatalogEntry;
use crate::tables::{TableDefinition, TableId, TableName};
use crate::{Database, Error, ErrorKind, Store};

/// Maximum number of streams of a table, and of the deleted tables of one name. One more drops the oldest at once.
const STREAMS_MAX: usize = 8;
/// Maximum number of shards of a stream. A sequence number has two digits for its shard.
pub(super) const SHARDS_MAX: u8 = 100;

/// The parameters of streams that only tests change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamLimits {
    /// The time for which records and closed streams stay readable.
    pub(crate) retention: Duration,
    /// The number of shards of a new stream.
    pub(crate) shards: u8,
}

impl Default for StreamLimits {
    fn default() -> Self {
        Self { retention: Duration::from_hours(24), shards: 16 }
    }
}

/// The images that the records of a stream have. The order is that of AWS's error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum StreamViewType {
    /// The item after the change.
    NewImage,
    /// The item before the change.
    OldImage,
    /// Both images.
    NewAndOldImages,
    /// Neither image.
    KeysOnly,
}

/// The state of a stream. It only moves forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum StreamStatus {
    /// Some nodes may still write under a definition without the stream.
    Enabling,
    /// Every change is published.
    Enabled,
    /// New changes are not published, but earlier ones still are.
    Disabling,
    /// Every log is sealed.
    Disabled,
}

/// A stream of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamDefinition {
    /// The random ID of the internal table that holds the logs.
    pub id: TableId,
    /// The images that its records have.
    pub view: StreamViewType,
    /// The state.
    pub status: StreamStatus,
    /// The time of the creation, which is also the label in the ARN.
    pub(super) created_at: WallTime,
    pub(super) shards: u8,
    /// The random key that authenticates iterators. It grants no access.
    pub(super) iterator_key: [u8; 16],
    /// The time at which the sweeper first found the stream closed.
    pub(super) closed_at: Option<WallTime>,
    /// The slot that seals each log, once the stream is disabled.
    pub(super) seals: Vec<u64>,
}

impl StreamDefinition {
    /// Returns whether new changes are published to the stream.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        matches!(self.status, StreamStatus::Enabling | StreamStatus::Enabled)
    }

    /// Returns the number of shards, which is valid even if the definition is corrupt.
    pub(crate) fn shards(&self) -> u8 {
        self.shards.clamp(1, SHARDS_MAX)
    }

    pub(super) fn label(&self) -> String {
        format_time(self.created_at).trim_end_matches('Z').to_owned()
    }

    pub(super) fn arn(&self, database: &Database, table: &TableName) -> String {
        format!("{}/stream/{}", database.arn(table), self.label())
    }

    fn close(&mut self) {
        if self.is_open() {
            self.status = StreamStatus::Disabling;
        }
    }
}

/// A stream of a deleted table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrphanedStream {
    pub(crate) stream: StreamDefinition,
    key_schema: KeySchema,
}

impl TableDefinition {
    /// Returns the stream to which changes are published.
    #[must_use]
    pub fn open_stream(&self) -> Option<&StreamDefinition> {
        self.streams.last().filter(|stream| stream.is_open())
    }

    /// Appends a new stream, and returns the IDs of the oldest ones if it displaces any.
    pub(crate) fn add_stream<S: Store>(
        &mut self,
        view: StreamViewType,
        status: StreamStatus,
        shards: u8,
        store: &S,
    ) -> Vec<TableId> {
        // Labels must differ, and rise even if this node's clock is behind.
        let earliest = self.streams.last().map_or(0, |last| last.created_at.as_millis().saturating_add(1));
        self.streams.push(StreamDefinition {
            id: TableId::new(store.random_id()),
            view,
            status,
            created_at: store.now().max(WallTime::from_millis(earliest)),
            shards,
            iterator_key: store.random_id().to_be_bytes(),
            closed_at: None,
            seals: Vec::new(),
        });
        self.streams.drain(..self.streams.len().saturating_sub(STREAMS_MAX)).map(|stream| stream.id).collect()
    }
}

impl CatalogEntry {
    /// Returns the streams that can be read, oldest first, each with the key schema of its table.
    pub(crate) fn streams(&self) -> impl DoubleEndedIterator<Item = (&StreamDefinition, &KeySchema)> {
        let orphaned = self.orphaned_streams.iter().map(|orphan| (&orphan.stream, &orphan.key_schema));
        orphaned
            .chain(self.table.iter().flat_map(|table| table.streams.iter().map(|stream| (stream, &table.key_schema))))
    }

    pub(super) fn streams_mut(&mut self) -> impl Iterator<Item = &mut StreamDefinition> {
        let orphaned = self.orphaned_streams.iter_mut().map(|orphan| &mut orphan.stream);
        orphaned.chain(self.table.iter_mut().flat_map(|table| &mut table.streams))
    }

    /// Moves the streams that `is_dropped` accepts to the dropped IDs, and returns their number.
    pub(crate) fn drop_streams(&mut self, is_dropped: impl Fn(&StreamDefinition) -> bool) -> usize {
        let before = self.dropped.len();
        let orphaned = self.orphaned_streams.extract_if(.., |orphan| is_dropped(&orphan.stream));
        self.dropped.extend(orphaned.map(|orphan| orphan.stream.id));
        if let Some(table) = &mut self.table {
            self.dropped.extend(table.streams.extract_if(.., |stream| is_dropped(stream)).map(|stream| stream.id));
        }
        self.dropped.len() - before
    }

    /// Takes the streams out of the table, which is being deleted, and keeps them readable.
    pub(crate) fn orphan_streams(&mut self) {
        let Some(table) = &mut self.table else { return };
        for mut stream in table.streams.drain(..) {
            stream.close();
            self.orphaned_streams.push(OrphanedStream { stream, key_schema: table.key_schema.clone() });
        }
        let excess = self.orphaned_streams.len().saturating_sub(STREAMS_MAX);
        self.dropped.extend(self.orphaned_streams.drain(..excess).map(|orphan| orphan.stream.id));
    }
}

/// The parameter of `CreateTable` and `UpdateTable`.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct StreamSpecification {
    stream_enabled: bool,
    stream_view_type: Option<StreamViewType>,
}

impl StreamSpecification {
    /// Applies the parameter to a table that is not in the catalog yet, and so has no leases.
    pub(crate) fn create<S: Store>(
        self,
        table: &mut TableDefinition,
        database: &Database,
        store: &S,
    ) -> Result<(), Error> {
        match (self.stream_enabled, self.stream_view_type) {
            (true, _) => self.enable(table, StreamStatus::Enabled, database, store),
            (false, None) => Ok(()),
            (false, Some(_)) => Err(Error::invalid_parameter(
                "Table is being created with a stream disabled, UpdateViewType should not be specified",
            )),
        }
    }

    /// Applies the parameter to an existing table.
    pub(crate) fn update<S: Store>(
        self,
        table: &mut TableDefinition,
        database: &Database,
        store: &S,
    ) -> Result<(), Error> {
        let refuse = |state| Err(Error::validation(format!("Table already has {state}: TableName: {}", table.name)));
        match (self.stream_enabled, table.open_stream().is_some()) {
            (true, true) => refuse("an enabled stream"),
            (false, false) => refuse("no stream"),
            (true, false) => self.enable(table, StreamStatus::Enabling, database, store),
            (false, true) => {
                table.streams.iter_mut().for_each(StreamDefinition::close);
                Ok(())
            }
        }
    }

    fn enable<S: Store>(
        self,
        table: &mut TableDefinition,
        status: StreamStatus,
        database: &Database,
        store: &S,
    ) -> Result<(), Error> {
        let missing = || Error::invalid_parameter("StreamViewType must be specified when StreamEnabled is true");
        table.add_stream(self.stream_view_type.ok_or_else(missing)?, status, database.stream_limits().shards, store);
        Ok(())
    }
}

/// Adds the latest stream to the `TableDescription` of its table.
pub(crate) fn describe(database: &Database, table: &TableDefinition, description: &mut Json) {
    let Some(stream) = table.streams.last() else { return };
    description["LatestStreamArn"] = stream.arn(database, &table.name).into();
    description["LatestStreamLabel"] = stream.label().into();
    if stream.is_open() {
        description["StreamSpecification"] = json!({"StreamEnabled": true, "StreamViewType": stream.view});
    }
}

/// The ARN of a stream in a request.
#[derive(Debug)]
pub(super) struct StreamArn {
    pub(super) table: TableName,
    pub(super) label: String,
}

impl StreamArn {
    fn parse(arn: &str) -> Result<Self, Error> {
        let mut violations = Violations::default();
        violations.check_text(arn, "streamArn", 37..=1024);
        violations.finish()?;
        let parsed = arn.rsplit_once("/stream/").and_then(|(table, label)| {
            Some(Self { table: TableName::from_arn(table.to_owned()).ok()?, label: label.to_owned() })
        });
        parsed.ok_or_else(|| Error::validation(format!("Invalid StreamArn: {}", excerpt(arn))))
    }

    /// Returns the stream that the ARN names, and the key schema of its table.
    pub(super) fn find<'a>(&self, entry: &'a CatalogEntry) -> Result<(&'a StreamDefinition, &'a KeySchema), Error> {
        entry.streams().rfind(|(stream, _)| stream.label() == self.label).ok_or_else(|| {
            let arn = format!("{}/stream/{}", self.table.as_given(), self.label);
            Error::new(ErrorKind::ResourceNotFound, format!("Requested resource not found: Stream: {arn} not found"))
        })
    }
}

impl<'de> Deserialize<'de> for StreamArn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}
