//! Puts that announce their version ID before they commit, because their response must begin early.
//!
//! A slow put *reserves* an ID by giving the head a new revision, which no commit can then get. It later stores its
//! version under that ID, as a restore does.
//!
//! A version that is added in between has a greater ID, and stays current. The slow put then counts as overwritten by
//! it at once. That is only true to both writes if neither has a condition, so the slow put fails otherwise.
//!
//! # Limitations
//!
//! A receipt has the revision of a commit, and not the reserved ID. A retry finds the version by its write time, which
//! is that revision if the version became current. Otherwise, or if the version has been deleted, it reports no ID.

use std::future::pending;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::try_join;
use quorate_protocol::register::Revision;

use super::head::Head;
use super::injected_bug::{VersionBug, has_bug};
use super::rows::{RowReader, VersionReader};
use super::{ObjectVersion, VersionId, Versioning};
use crate::objects::chunking::ByteSource;
use crate::objects::commit::ObjectCondition;
use crate::objects::error::ObjectError;
use crate::objects::manifest::{ObjectDigest, ObjectLabels};
use crate::objects::names::ObjectPath;
use crate::objects::read::{ObjectInfo, manifest_address};
use crate::objects::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, if_unchanged, write_error};
use crate::registers::{self, RegisterStore};

/// The pause after a failed reservation. The put continues meanwhile, and fails by itself if the store stays down.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The part of a put's result that is known before its commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    /// The ID that the version has if the put succeeds.
    pub version: Option<VersionId>,
    /// Whether an attempt of the request has already stored the object.
    pub is_stored: bool,
}

/// The caller's side of [`ObjectStore::put_announcing`].
#[derive(Debug)]
pub struct EarlyResponse<T, F> {
    /// A timer that ends when the put counts as slow.
    pub is_slow: T,
    /// The function that receives the [`Announcement`]. It is not called if the put ends first.
    pub begin: F,
}

/// The state that a put shares with its concurrent reservation.
#[derive(Debug, Default)]
pub(in crate::objects) struct Reservation {
    has_started: AtomicBool,
    /// The reserved ID, or `None` if the commit began without one.
    id: OnceLock<Option<VersionId>>,
}

impl Reservation {
    /// Returns whether the put may commit under an ID that is below the current version's.
    pub(in crate::objects) fn has_started(&self) -> bool {
        self.has_started.load(Ordering::Relaxed)
    }

    /// Returns the ID that the commit must use. No other can be reserved afterward.
    pub(in crate::objects) fn finish(&self) -> Option<VersionId> {
        *self.id.get_or_init(|| None)
    }
}

impl Head {
    /// Returns whether a put with this condition may store its version under the reserved `id`.
    pub(in crate::objects) fn admits_reserved(&self, id: VersionId, condition: &ObjectCondition) -> bool {
        if has_bug(VersionBug::ReservedIdIgnoresConditions) {
            return true;
        }
        // A marker does not say whether its delete had a condition.
        let is_overwritten = self.manifest().is_some_and(|current| current.is_unconditional);
        self.current_id() < Some(id) || is_overwritten && *condition == ObjectCondition::None
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Like [`Self::put`], but announces the version ID if the put is slow.
    ///
    /// If it succeeds, its version has the announced ID.
    pub async fn put_announcing<S: Into<ObjectDigest>>(
        &self,
        path: ObjectPath<'_>,
        condition: &ObjectCondition,
        labels: ObjectLabels,
        source: impl ByteSource,
        digest: impl FnOnce() -> io::Result<S> + Send,
        early: EarlyResponse<impl Future<Output = ()> + Send, impl FnOnce(Announcement) + Send>,
    ) -> Result<ObjectInfo, StoreError<I>> {
        let EarlyResponse { is_slow, begin } = early;
        let reservation = Arc::new(Reservation::default());
        let store = Self { reservation: Some(reservation.clone()), ..self.clone() };
        let mut put = Box::pin(store.put(path, condition, labels, source, digest));
        let prepare = async {
            is_slow.await;
            loop {
                match Box::pin(self.prepare_announcement(path, &reservation)).await {
                    Ok(Some(announcement)) => return announcement,
                    Ok(None) => return pending().await,
                    Err(_) => {}
                }
                self.items.sleep(RETRY_PAUSE).await;
            }
        };
        let announcement = tokio::select! {
            biased;
            stored = &mut put => return stored,
            announcement = prepare => announcement,
        };
        begin(announcement);
        let stored = put.await?;
        if has_bug(VersionBug::AcceptOtherVersionId) {
            return Ok(stored);
        }
        match announcement.version {
            Some(id) if stored.version != Some(id) => Err(ObjectError::OtherVersion(id)),
            _ => Ok(stored),
        }
    }

    /// Returns `None` if the commit has begun, and thus chooses the ID.
    async fn prepare_announcement(
        &self,
        path: ObjectPath<'_>,
        reservation: &Reservation,
    ) -> Result<Option<Announcement>, StoreError<I>> {
        let mut target = self.target(manifest_address(path));
        let ((record, _), earlier) = try_join(self.find_record(path.bucket), target.find_earlier()).await?;
        if let Some(revision) = earlier {
            let version = self.find_committed(path, revision).await?.and_then(|info| info.version);
            return Ok(Some(Announcement { version, is_stored: true }));
        }
        if record.versioning == Versioning::Disabled {
            return Ok(Some(Announcement { version: None, is_stored: false }));
        }
        if reservation.id.get().is_some() {
            return Ok(None);
        }
        reservation.has_started.store(true, Ordering::Relaxed);
        let version = Some(self.reserve_id(path).await?);
        Ok(reservation.id.set(version).is_ok().then_some(Announcement { version, is_stored: false }))
    }

    /// Returns a new ID that is greater than those of all existing versions.
    async fn reserve_id(&self, path: ObjectPath<'_>) -> Result<VersionId, StoreError<I>> {
        let address = manifest_address(path);
        let (_turn, mut found) = self.take_turn(address.clone(), None).await?;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let bumped = if found.versions.is_empty() {
                // A restore must not take this tombstone for a delete of the object.
                self.delete_for_gc(address.clone(), &found).await?
            } else {
                let change = Head::of(&found)?.rewrite();
                let write = registers::write(&self.items, address.clone(), if_unchanged(&found)?, change);
                let decision = write.await.map_err(write_error)?;
                decision.current.map_or(Ok(decision.revision), Err)
            };
            match bumped {
                Ok(revision) => return Ok(VersionId::of_commit(revision)),
                Err(current) => found = current,
            }
        }
        Err(ObjectError::Contended)
    }

    /// Describes the version that the commit with this revision has added, if it exists and can be identified.
    pub(in crate::objects) async fn find_committed(
        &self,
        path: ObjectPath<'_>,
        revision: Revision,
    ) -> Result<Option<ObjectInfo>, StoreError<I>> {
        let head = Head::of(&self.read(manifest_address(path)).await?)?;
        let is_versioned = head.is_versioned;
        let id = VersionId::of_commit(revision);
        let mut found = self.find_version(path, &head, id).await?;
        if found.is_none() {
            // The version has a reserved ID, or is `null` because versioning was enabled between the attempts.
            let mut older = VersionReader::new(RowReader::of_one_object(self, path.bucket), path.name, head, Some(id));
            let is_committed = |version: &ObjectVersion| version.write_time.to_bits() == revision.as_u64();
            found = match older.next().await {
                Err(ObjectError::UndecodableVersion(..)) => None,
                next => next?.filter(is_committed),
            };
        }
        Ok(found.and_then(|found| ObjectInfo::of(path.name, found, is_versioned)))
    }
}
