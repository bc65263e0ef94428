//! The final audit, which runs on a full disk after all faults have ended.
//!
//! 1. Run object GC and the lifecycle rules to their end.
//! 2. List all versions, and read their bytes.
//! 3. Delete the versions, then the markers, and then the buckets.
//! 4. Run object GC until no head, upload record, row or chunk remains.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_model::item_store::{ItemStore as _, QuorumOptions};
use quorate_model::objects::{ListOptions, ObjectCondition, ObjectError, VersionId};
use quorate_protocol::types::{Address, CHUNKS_TABLE, OBJECTS_TABLE, VERSIONS_TABLE};

use super::client::Client;
use super::objects::{BucketAccess, DIRECTORY, Failure, GRACE_PERIODS};
use crate::checkers::versions::{Action, Call, Condition, RETAINED_VERSIONS, SeenVersion, TagClass};

/// The number of attempts of a step, after which the audit reports a violation.
const ATTEMPTS_MAX: usize = 8;
/// The number of passes of object GC after which nothing may remain. An idle upload takes several.
const GC_PASSES_MAX: usize = 12;
const GC_PAUSE: Duration = Duration::from_secs(1);

/// Returns whether an item must be absent at the end of the audit.
pub(super) fn must_vanish(address: &Address) -> bool {
    [OBJECTS_TABLE, VERSIONS_TABLE, CHUNKS_TABLE].contains(&address.table().as_str())
}

pub(super) async fn run(client: Client) {
    let buckets: Vec<_> = client.shared.buckets.borrow().iter().map(|bucket| client.access(bucket)).collect();
    let collect = async || {
        join_all(
            buckets
                .iter()
                .map(|access| retry(access, async || access.objects().collect_garbage(&access.bucket.name).await)),
        )
        .await
    };
    join_all(buckets.iter().map(enable_versioning)).await;
    client.shared.is_disk_full.set(true);
    // The load has lasted less long, and no clock is further ahead.
    let last_due = Duration::from_millis(2 * GRACE_PERIODS.in_flight_ms);
    client.clock.sleep(last_due.saturating_sub(Duration::from_nanos(client.clock.instant().as_nanos()))).await;
    collect().await;
    join_all(buckets.iter().map(audit_bucket)).await;
    let mut remaining = client.shared.written.take();
    for _ in 0..GC_PASSES_MAX {
        client.clock.sleep(GC_PAUSE).await;
        collect().await;
        for address in remaining.clone() {
            let found = client.clock.get(QuorumOptions::MAJORITY.get(address.clone())).await;
            if found.is_ok_and(|found| found.versions.is_empty()) {
                remaining.remove(&address);
            }
        }
        if remaining.is_empty() {
            return;
        }
    }
    client.shared.violation.borrow_mut().get_or_insert(format!("{remaining:?} outlive all versions"));
}

/// Returns the result of `step`, or reports a violation.
async fn retry<T>(access: &BucketAccess, step: impl AsyncFn() -> Result<T, Failure>) -> Option<T> {
    for attempt in 1..=ATTEMPTS_MAX {
        match step().await {
            Ok(result) => return Some(result),
            Err(error) if attempt == ATTEMPTS_MAX => access.report(&format!("all faults are healed, but {error}")),
            Err(error) => access.check_error(&error),
        }
        access.store.sleep(GC_PAUSE).await;
    }
    None
}

async fn enable_versioning(access: &BucketAccess) {
    if !access.bucket.is_versioned.get() {
        retry(access, async || access.objects().start_versioning(&access.bucket.name).await).await;
    }
}

/// Runs steps 2 and 3. Returns `None` after a violation.
async fn audit_bucket(access: &BucketAccess) -> Option<()> {
    let objects = access.objects();
    let bucket = &access.bucket.name;
    if retry(access, async || objects.bucket_config(bucket).await).await?.1.lifecycle != access.bucket.rules {
        access.report("the bucket has lost its lifecycle rules");
    }
    retry(access, async || access.apply_rules().await).await?;
    let began = access.now();
    let listed = retry(access, async || access.list_versions(3).await).await?;
    for (object, versions) in listed.iter().enumerate() {
        access.record(object, began, Action::ReadAll(versions.clone()));
        if !access.bucket.rules.is_empty() && has_due_version(versions) {
            access.report(&format!("the lifecycle rules have left {versions:?}"));
        }
        for version in versions {
            retry(access, async || access.read(object, Some(version.id)).await).await?;
        }
    }
    let options = ListOptions { delimiter: "/".to_owned(), limit: 10, ..ListOptions::default() };
    let prefixes = retry(access, async || objects.list(bucket, &options).await).await?.common_prefixes;
    if prefixes.len() != usize::from(listed[1].first().is_some_and(|current| current.content.is_some())) {
        access.report(&format!("a listing has {} prefixes although {DIRECTORY} has {:?}", prefixes.len(), listed[1]));
    }
    for is_marker in [false, true] {
        let mut remaining = listed.iter().flatten().filter(|version| !is_marker || version.content.is_none());
        if remaining.next().is_some() && objects.delete_bucket(bucket).await.is_ok() {
            access.report("the bucket was deleted with versions or markers");
        }
        for (object, versions) in listed.iter().enumerate() {
            for version in versions.iter().filter(|version| version.content.is_none() == is_marker) {
                delete_version(access, object, version.id).await?;
            }
        }
    }
    let delete_bucket = async || match objects.delete_bucket(bucket).await {
        Err(ObjectError::NoSuchBucket(_)) => Ok(()),
        result => result,
    };
    retry(access, delete_bucket).await
}

fn has_due_version(versions: &[SeenVersion]) -> bool {
    let has_class = |version: &SeenVersion, class| version.content.is_some_and(|content| content.tags.class == class);
    let mut unretained = versions.iter().skip(1 + usize::from(RETAINED_VERSIONS));
    versions.first().is_some_and(|current| has_class(current, TagClass::ExpireCurrent))
        || unretained.any(|version| has_class(version, TagClass::ExpireNoncurrent))
}

/// Deletes a version. The history has the call for the checks of backups.
async fn delete_version(access: &BucketAccess, object: usize, id: VersionId) -> Option<()> {
    let action = Action::Remove(id);
    let call = Call { action, condition: Condition::None, began: access.now(), ended: None, may_be_unversioned: false };
    access.history(object, |history| history.calls.push(call));
    let delete = async || access.objects().delete_version(access.path(object), id, &ObjectCondition::None).await;
    retry(access, delete).await?;
    access.history(object, |history| history.calls.last_mut().expect("the call was added").ended = Some(access.now()));
    Some(())
}
