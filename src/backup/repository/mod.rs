//! A repository: the files of any number of backups.
//!
//! ```text
//!   config.json                       the format version and a check value of the key
//!   started/ID                        the marker of an unfinished backup, which names its parent
//!   backups/ID                        the manifest of a finished backup
//!   data/SOURCE/PARTITION/ID-N.KIND   the files of one partition; see `segment`
//! ```
//!
//! A backend needs only atomic uploads of whole files, downloads, deletes and listings that include every finished
//! upload. Multipart uploads, conditional writes and locks are not used.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::{ObjectStore, ObjectStoreExt as _};
use quorate_protocol::types::WallTime;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Defect, Defects, FileDefect, Result};
use crate::manifest::BackupManifest;

mod codec;
mod id;
mod location;
mod partition;

pub use codec::BackupKey;
use codec::FILE_BYTES_MAX;
pub use id::BackupId;
pub use location::Location;
use location::{RETRIES_AFTER_OPEN, RETRIES_ON_OPEN};
pub(crate) use partition::{FileKind, FileRef, FileState, Inventory, PartitionDirectory};

/// The version of the layout and of all file formats in a repository.
pub(crate) const FORMAT: u64 = 1;
const CONFIG: &str = "config.json";
pub(crate) const MARKERS: &str = "started";
pub(crate) const MANIFESTS: &str = "backups";
const DATA: &str = "data";

/// The content of `config.json`, the only file that is neither compressed nor encrypted.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RepositoryConfig {
    format: u64,
    /// An empty file that was encrypted with the key, in base64, or `None` if the repository is not encrypted.
    key_check: Option<String>,
}

/// The content of a marker. It keeps `prune` from deleting the files on which an unfinished backup builds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Marker {
    /// The newest finished backup at the time when this one started.
    pub(crate) parent: Option<BackupId>,
}

/// An open repository.
#[derive(Debug)]
pub struct Repository {
    location: Location,
    store: Box<dyn ObjectStore>,
    key: Option<BackupKey>,
}

impl Repository {
    /// Creates a repository in an empty location. `key` is called once the location is known to be usable.
    pub async fn init(location: Location, key: impl FnOnce() -> Result<Option<BackupKey>>) -> Result<Self> {
        if let Location::Directory(path) = &location {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
            created.map_err(|error| storage_error(&location, "create", "", error))?;
        }
        let mut this = Self::connect(location, None, RETRIES_ON_OPEN)?;
        let found = this.store.list_with_delimiter(None).await.map_err(this.failure("list", ""))?;
        let mut names = found.objects.iter().map(|file| &file.location).chain(&found.common_prefixes);
        if let Some(name) = names.find(|name| name.as_ref() != "lost+found") {
            return Err(BackupError::Refused(format!(
                "{} is not empty ({name} already exists); nothing was changed; choose an empty directory or prefix",
                this.location
            )));
        }
        this.key = key()?;
        let key_check = this.key.as_ref().map(|key| STANDARD.encode(codec::encode(Some(key), CONFIG, &[])));
        this.upload(CONFIG, to_json(&RepositoryConfig { format: FORMAT, key_check })).await?;
        Ok(this)
    }

    /// Opens a repository, and checks its format and the key.
    pub async fn open(location: Location, key: Option<BackupKey>) -> Result<Self> {
        let path = format!("{location}/{CONFIG}");
        let unusable = |defect| {
            BackupError::Refused(format!(
                "{path} {defect}, so none of the backups there can be used; check the location, or run `quorate backup \
                 init` for a new repository; deploy/backup.md explains how to replace the file"
            ))
        };
        if matches!(&location, Location::Directory(path) if path.try_exists().is_ok_and(|exists| !exists)) {
            return Err(unusable(Defect::Missing));
        }
        let this = Self::connect(location, key, RETRIES_ON_OPEN)?;
        let text = match this.download(CONFIG).await {
            Err(BackupError::File(file)) => return Err(unusable(file.defect)),
            other => other?,
        };
        let json: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
        if let Some(found) = json["format"].as_u64().filter(|found| *found != FORMAT) {
            return Err(BackupError::UnsupportedFormat { path, found });
        }
        let config = RepositoryConfig::deserialize(json).map_err(|_| unusable(Defect::Corrupt))?;
        match (&this.key, config.key_check) {
            (None, None) => {}
            (Some(key), Some(check)) => {
                let mut check = STANDARD.decode(check).map_err(|_| unusable(Defect::Corrupt))?;
                codec::decode(Some(key), CONFIG, &mut check).ok_or(BackupError::WrongKey { path })?;
            }
            (None, Some(_)) => {
                return Err(BackupError::Refused(format!("{} is encrypted; pass --key-file", this.location)));
            }
            // Otherwise, write access to the repository would be enough to turn encryption off.
            (Some(_), None) => {
                return Err(BackupError::Refused(format!(
                    "a key was given, but {path} says that the repository is not encrypted; if that is as intended, \
                     omit --key-file"
                )));
            }
        }
        Self::connect(this.location, this.key, RETRIES_AFTER_OPEN)
    }

    fn connect(location: Location, key: Option<BackupKey>, retries: usize) -> Result<Self> {
        let store = location.connect(retries).map_err(|error| storage_error(&location, "open", "", error))?;
        Ok(Self { location, store, key })
    }

    /// Returns the place where the repository is stored.
    #[must_use]
    pub const fn location(&self) -> &Location {
        &self.location
    }

    pub(crate) const fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Lists the finished backups, oldest first.
    pub async fn backups(&self) -> Result<Vec<BackupId>> {
        Ok(self.list_ids(MANIFESTS).await?.into_keys().collect())
    }

    /// Reads the manifest of a finished backup. An unusable one is added to `defects` instead.
    pub async fn manifest(&self, id: BackupId, defects: &mut Defects) -> Result<Option<BackupManifest>> {
        defects.absorb(id, self.read_json(MANIFESTS, id).await)
    }

    /// Lists the manifests or the markers, each with the time of its last upload.
    pub(crate) async fn list_ids(&self, directory: &str) -> Result<BTreeMap<BackupId, WallTime>> {
        let mut ids = BTreeMap::new();
        self.list(directory, |name, file| {
            let modified = WallTime::from_millis(file.last_modified.timestamp_millis().try_into().unwrap_or(0));
            ids.extend(name.parse().ok().map(|id: BackupId| (id, modified)));
        })
        .await?;
        Ok(ids)
    }

    pub(crate) async fn read_json<T: DeserializeOwned>(&self, directory: &str, id: BackupId) -> Result<T> {
        let path = format!("{directory}/{id}");
        serde_json::from_slice(&self.read(path.clone()).await?).map_err(|_| corrupt(path))
    }

    pub(crate) async fn write_json(&self, directory: &str, id: BackupId, value: &impl Serialize) -> Result<()> {
        self.write(format!("{directory}/{id}"), to_json(value)).await.map(drop)
    }

    /// Deletes a file if it exists.
    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        match self.store.delete(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            other => other.map_err(self.failure("delete", path)),
        }
    }

    /// Calls `visit` for each file below `directory`, with its relative path.
    async fn list(&self, directory: &str, mut visit: impl FnMut(&str, &object_store::ObjectMeta)) -> Result<()> {
        let (mut files, prefix) = (self.store.list(Some(&directory.into())), format!("{directory}/"));
        while let Some(file) = files.try_next().await.map_err(self.failure("list", directory))? {
            if let Some(name) = file.location.as_ref().strip_prefix(&prefix) {
                visit(name, &file);
            }
        }
        Ok(())
    }

    async fn subdirectories(&self, directory: &str) -> Result<Vec<String>> {
        let found = self.store.list_with_delimiter(Some(&directory.into())).await;
        let found = found.map_err(self.failure("list", directory))?.common_prefixes;
        Ok(found.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Downloads, authenticates and decompresses a file.
    async fn read(&self, path: String) -> Result<Bytes> {
        let (mut file, key) = (Vec::from(self.download(&path).await?), self.key.clone());
        blocking(move || codec::decode(key.as_ref(), &path, &mut file).map(Bytes::from).ok_or_else(|| corrupt(path)))
            .await
    }

    /// Compresses, encrypts and uploads a file. Returns its size in the repository.
    async fn write(&self, path: String, content: Vec<u8>) -> Result<u32> {
        let (key, length) = (self.key.clone(), content.len());
        let (file, path) = blocking(move || (codec::encode(key.as_ref(), &path, &content), path)).await;
        let size = u32::try_from(file.len()).ok().filter(|_| length.max(file.len()) <= FILE_BYTES_MAX);
        let size = size.ok_or_else(|| {
            BackupError::Refused(format!("cannot write {path}: it has {length} bytes; the limit is {FILE_BYTES_MAX}"))
        })?;
        self.upload(&path, file).await.map(|()| size)
    }

    async fn download(&self, path: &str) -> Result<Bytes> {
        match self.store.get(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => {
                Err(FileDefect { path: path.to_owned(), defect: Defect::Missing }.into())
            }
            Ok(file) if file.meta.size > FILE_BYTES_MAX as u64 => Err(corrupt(path.to_owned())),
            other => other.map_err(self.failure("read", path))?.bytes().await.map_err(self.failure("read", path)),
        }
    }

    async fn upload(&self, path: &str, file: Vec<u8>) -> Result<()> {
        self.store.put(&path.into(), file.into()).await.map(drop).map_err(self.failure("write", path))
    }

    fn failure(&self, action: &'static str, path: &str) -> impl FnOnce(object_store::Error) -> BackupError {
        move |error| match self.location.remedy(&error) {
            Some(remedy) => storage_error(&self.location, action, path, format!("{error}; {remedy}")),
            None => storage_error(&self.location, action, path, error),
        }
    }
}

fn storage_error(
    location: &Location,
    action: &'static str,
    path: &str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> BackupError {
    BackupError::Storage { action, path: format!("{location}/{path}"), source: source.into() }
}

fn corrupt(path: String) -> BackupError {
    FileDefect { path, defect: Defect::Corrupt }.into()
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all maps in a repository have string keys")
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
