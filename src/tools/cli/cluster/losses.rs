//! `quorate cluster losses`: lists the lost items by the names that users know, and the partitions with a loss.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use futures_util::future::join_all;
use quorate_client::{AdminClient, Client, ClientOptions};
use quorate_dynamodb::tables::{TableDefinition, list_definitions};
use quorate_model::objects::{AffectedObject, AffectedObjects};
use quorate_protocol::ring::{KeyHash, Layout, Member, partition_of};
use quorate_protocol::types::{
    Address, BUCKET_CONFIGS_TABLE, BUCKETS_TABLE, CHUNKS_TABLE, DYNAMODB_CATALOG_TABLE, PARTS_TABLE, PartitionId,
};
use quorate_report::escape::escape_line;
use quorate_report::member_report::MemberReport;
use quorate_report::progress::rebuilt_nodes;
use serde_json::{Value as Json, json};

use super::admin::MemberArgs;
use super::members::{Members, fetch_report};
use crate::connection::{Connector, block_on};
use crate::exit_code::CommandOutcome;
use crate::output;

/// List the items, objects and partitions that have lost data.
///
/// An item is lost if too few of its copies are readable to repair it. The nodes keep those copies and try them again,
/// until `cluster accept-loss` gives the item up. They list only what a read or a scrub has found, and
/// about 8,000 items per shard at a time. Naming the object of a lost chunk may need a listing of all buckets.
///
/// The exit code is 1 if anything is lost, or if a member has not responded. An out node need not respond once its
/// copies are rebuilt.
#[derive(Debug, Args)]
pub(crate) struct LossesArgs {
    /// Print JSON, with keys and sort keys in base64.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Runs `quorate cluster losses`.
pub(super) fn run(args: &LossesArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = args.member.resolve(connector)?;
    let losses = block_on(async {
        let (members, control) = Members::discover(&options).await?;
        control.close().await;
        Ok(Losses::query(&members).await.named(&options).await)
    })?;
    let is_clear = losses.items.is_empty() && losses.partitions.is_empty() && losses.errors.is_empty();
    if args.json {
        output::print_json(&losses.to_json())?;
    } else if is_clear {
        output::print(b"no member reports a loss\n")?;
    } else {
        output::print(losses.to_text().as_bytes())?;
    }
    Ok(if is_clear { CommandOutcome::Success } else { CommandOutcome::Failed })
}

/// A loss that cannot be attributed to single items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum PartitionLoss {
    UnnamedItems,
    MajorityLoss,
}

/// The losses of a cluster, each with the names of the members that report it.
#[derive(Debug, Default)]
pub(super) struct Losses {
    items: BTreeMap<Address, BTreeSet<String>>,
    partitions: BTreeMap<(PartitionId, PartitionLoss), BTreeSet<String>>,
    objects: AffectedObjects,
    dynamodb_tables: Vec<TableDefinition>,
    /// The reasons why the list or its names may be incomplete.
    errors: Vec<String>,
}

impl Losses {
    /// Collects the losses of all members.
    pub(super) async fn query(members: &Members) -> Self {
        let registry = members.metadata.registry();
        let query = &async |member: &Member| {
            let control = members.connect(member).await?;
            let reply = query_member(&control).await;
            control.close().await;
            reply
        };
        let replies = join_all(registry.members().map(query)).await;
        let mut losses = Self::default();
        let mut reports = BTreeMap::new();
        let mut failed = Vec::new();
        for (Member { id, name, .. }, reply) in registry.members().zip(replies) {
            let (report, items) = reply.unwrap_or_else(|error| {
                failed.push((id, format!("the losses of {name} are unknown: {}", output::error_text(&error))));
                (MemberReport::default(), Vec::new())
            });
            let replicas = report.status.as_ref().map_or_default(|status| status.health.replicas.clone());
            reports.insert(*id, report);
            for address in items {
                losses.items.entry(address).or_default().insert(name.clone());
            }
            let unnamed =
                replicas.lost_partitions.into_iter().map(|partition| (partition, PartitionLoss::UnnamedItems));
            for loss in unnamed
                .chain(replicas.majority_losses.into_iter().map(|partition| (partition, PartitionLoss::MajorityLoss)))
            {
                losses.partitions.entry(loss).or_default().insert(name.clone());
            }
        }
        let rebuilt = rebuilt_nodes(members.metadata.layout(), &reports);
        losses.errors = failed.into_iter().filter(|(node, _)| !rebuilt.contains(node)).map(|(_, text)| text).collect();
        losses
    }

    /// Looks up the objects and DynamoDB tables of the items. After an error, an item keeps its internal name.
    pub(super) async fn named(mut self, options: &ClientOptions) -> Self {
        if !self.items.keys().any(|address| address.table().is_model_table()) {
            return self;
        }
        let client = match Client::connect(options.clone()).await {
            Ok(client) => client,
            Err(error) => {
                self.errors.push(format!("cannot look up the names of objects and DynamoDB tables: {error}"));
                return self;
            }
        };
        self.objects = client.objects().affected_objects(&self.items.keys().cloned().collect()).await;
        self.errors.append(&mut self.objects.errors);
        if self.items.keys().any(|address| address.table().dynamodb_id().is_some()) {
            match list_definitions(&client.model_store()).await {
                Ok(tables) => self.dynamodb_tables = tables,
                Err(error) => self.errors.push(format!("cannot list the DynamoDB tables: {error}")),
            }
        }
        client.close().await;
        self
    }

    /// Returns the partitions with lost items whose keys are unreadable.
    pub(super) fn unnamed_partitions(&self) -> BTreeSet<PartitionId> {
        self.partitions.keys().filter(|(_, loss)| *loss == PartitionLoss::UnnamedItems).map(|(id, _)| *id).collect()
    }

    /// Returns whether this list has a loss in each of `partitions` that concerns the whole partition.
    pub(super) fn covers_partitions(&self, partitions: &BTreeSet<PartitionId>) -> bool {
        partitions.iter().all(|partition| self.partitions.keys().any(|(id, _)| id == partition))
    }

    /// Fails if a member has lost items that this list lacks, so that they are not given up unseen.
    pub(super) async fn ensure_covers(&self, control: &AdminClient, layout: &Layout) -> anyhow::Result<()> {
        let replicas = control.status().await?.health.replicas;
        if !replicas.has_lost_items() {
            return Ok(());
        }
        let unnamed = self.unnamed_partitions();
        // A read of an item with an unreadable key reveals its name.
        let is_listed = |address: &Address| {
            let partition = partition_of(KeyHash::of(address, layout.parameters().hash_seed), layout.partition_bits());
            self.items.contains_key(address) || unnamed.contains(&partition)
        };
        anyhow::ensure!(
            replicas.lost_partitions.is_subset(&unnamed) && control.lost_items().await?.iter().all(is_listed),
            "it has found more lost items than were listed; run the command again"
        );
        Ok(())
    }

    /// Returns the description of an item, and the JSON fields with its names.
    fn describe(&self, address: &Address) -> (String, Json) {
        let quote = |bytes: &[u8]| format!("\"{}\"", escape_line(bytes));
        if let Some(AffectedObject { bucket, name, upload, version }) = self.objects.get(address) {
            let upload = upload.map(|id| format!("{id:032x}"));
            let version = version.map(|id| id.to_string());
            let prefix = match (&upload, &version) {
                (Some(id), _) => format!("unfinished upload {id} of "),
                (None, Some(id)) => format!("version {id} of "),
                (None, None) => String::new(),
            };
            let text = format!("{prefix}object {}", quote(format!("{bucket}/{name}").as_bytes()));
            return (text, json!({ "bucket": bucket, "object": name, "upload_id": upload, "version_id": version }));
        }
        let key = quote(address.key());
        let sort = quote(address.sort());
        let keys = if address.sort().is_empty() { format!("key {key}") } else { format!("key {key}, sort key {sort}") };
        let has_item = |table: &&TableDefinition| table.storage_ids().any(|id| id.storage() == address.table());
        if let Some(table) = self.dynamodb_tables.iter().find(has_item) {
            let is_item = table.storage() == address.table();
            let primary_key = if is_item { table.key_schema.decode(address) } else { None };
            let index = table.indexes.iter().find(|index| index.id.storage() == address.table());
            let part = match (&primary_key, index) {
                (Some(primary_key), _) => format!("key {}", json!(primary_key)),
                (None, _) if is_item => format!("stored with {keys}"),
                (None, Some(index)) => format!("entries of index {}", index.name),
                (None, None) => "records of its stream".to_owned(),
            };
            let names = json!({ "dynamodb_table": table.name, "dynamodb_key": primary_key });
            return (format!("DynamoDB table {}, {part}", table.name), names);
        }
        let text = match address.table().as_str() {
            BUCKETS_TABLE => format!("the record of bucket {key}"),
            BUCKET_CONFIGS_TABLE => format!("the configuration of bucket {sort}"),
            DYNAMODB_CATALOG_TABLE if address.sort().is_empty() => format!("the definition of DynamoDB table {key}"),
            CHUNKS_TABLE | PARTS_TABLE if !self.errors.is_empty() => {
                "data of objects that could not be named, and may still be in use".to_owned()
            }
            CHUNKS_TABLE | PARTS_TABLE => "data of objects that were deleted, replaced or not found".to_owned(),
            table => format!("table {table}, {keys}"),
        };
        (text, json!({}))
    }

    /// Returns one line for each loss. The chunks of one object share a line.
    pub(super) fn to_text(&self) -> String {
        let items = self.items.iter().map(|(address, nodes)| (self.describe(address).0, nodes));
        let partitions = self.partitions.iter().map(|((partition, loss), nodes)| match loss {
            PartitionLoss::UnnamedItems => {
                let text = "items whose keys are unreadable; linearizable ones may return to earlier values";
                (format!("partition {partition}: {text}"), nodes)
            }
            PartitionLoss::MajorityLoss => (format!("partition {partition}: majority loss"), nodes),
        });
        let mut lines = BTreeMap::<_, BTreeSet<_>>::new();
        for (text, nodes) in items.chain(partitions) {
            lines.entry(text).or_default().extend(nodes.iter().map(String::as_str));
        }
        let lines = lines.into_iter().map(|(text, nodes)| {
            format!("{text} (reported by {})\n", nodes.into_iter().collect::<Vec<_>>().join(", "))
        });
        lines.chain(self.errors.iter().map(|error| format!("warning: {error}\n"))).collect()
    }

    fn to_json(&self) -> Json {
        let items = self.items.iter().map(|(address, nodes)| {
            let (description, mut json) = self.describe(address);
            json["description"] = json!(description);
            json["table"] = json!(address.table().as_str());
            json["key"] = json!(output::base64(address.key()));
            json["sort"] = json!(output::base64(address.sort()));
            json["nodes"] = json!(nodes);
            json
        });
        let partitions = self.partitions.iter();
        let partitions = partitions.map(|((id, kind), nodes)| json!({ "partition": id, "kind": kind, "nodes": nodes }));
        json!({ "items": items.collect::<Json>(), "partitions": partitions.collect::<Json>(), "errors": self.errors })
    }
}

async fn query_member(control: &AdminClient) -> anyhow::Result<(MemberReport, Vec<Address>)> {
    let report = fetch_report(control).await?;
    anyhow::ensure!(report.parameters.is_some(), "it has an empty data directory");
    Ok((report, control.lost_items().await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_chunk_is_not_called_deleted_after_a_failed_search() {
        let chunk = Address::new(CHUNKS_TABLE.into(), vec![7; 20].into(), Vec::new().into()).unwrap();
        let mut losses = Losses { items: [(chunk, BTreeSet::from(["n1".to_owned()]))].into(), ..Losses::default() };
        assert!(losses.to_text().contains("were deleted"));
        losses.errors.push("cannot list bucket photos".to_owned());
        assert!(losses.to_text().starts_with("data of objects that could not be named, and may still be in use"));
    }
}
