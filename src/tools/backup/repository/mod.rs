//! A repository: the files of any number of backups.
//!
//! ```text
//!   config.json                       the format version and a check value of the key with the repository's ID
//!   started/ID                        the marker of an unfinished backup, which names its parent
//!   started/ID.restore, ID.verify     the marker of a reader, which names the backups that it reads
//!   backups/ID                        the manifest of a finished backup
//!   data/SOURCE/PARTITION/ID-N.KIND   the files of one partition; see `segment`
//! ```
//!
//! A backend needs only atomic uploads of whole files, downloads, deletes and listings that include every finished
//! upload. Multipart uploads, conditional writes and locks are not needed.
//!
//! Names only say which files to try. A backup or a marker counts once its content has been authenticated and is bound
//! to this repository. Other files are reached only through those, by names with a random part.
//!
//! No file counts as corrupt or absent on a single answer: see [`Storage`]. A file that is still listed after it was
//! not found is unusable, and not deleted.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_pki::files::{self, FileAccess};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Defect, Defects, FileDefect, Result};
use crate::manifest::{BackupManifest, MANIFEST_FORMAT};
use crate::storage::{FileContent, Location, Storage, StorageError, WarningSink};

mod codec;
pub mod fuzzing;
mod id;
mod marker;
mod partition;
#[cfg(test)]
mod tests;

pub use codec::BackupKey;
pub(crate) use codec::random_bytes;
use codec::{DecodedFile, FILE_BYTES_MAX, RepositoryId};
pub use id::BackupId;
pub use marker::MarkerGuard;
pub(crate) use marker::{MarkerKind, OwnerState, StoredMarker};
pub(crate) use partition::{FileKind, FileRef, FileState, Inventory, PartitionDirectory};

/// The version of the layout and of the file formats in a repository. A manifest can have a higher one.
pub(crate) const FORMAT: u64 = 1;
const CONFIG: &str = "config.json";
const MARKERS: &str = "started";
const MANIFESTS: &str = "backups";
const DATA: &str = "data";
/// The content of the key check in a repository that accepts no unbound manifests.
const BOUND_ONLY: &[u8] = b"bound files only";

/// The content of `config.json`, the only file that is neither compressed nor encrypted.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RepositoryConfig {
    format: u64,
    /// A file that was encrypted with the key and holds the [`Binding`], in base64. `None` without encryption.
    key_check: Option<String>,
}

/// The version of a manifest that needs more than the format of its repository.
#[derive(Deserialize)]
struct FileFormat {
    format: u64,
}

/// The field of a manifest of any format that shows whose data the backup holds.
#[derive(Deserialize)]
struct BackupOrigin {
    cluster: String,
}

/// The rule for the manifests and markers that belong to an encrypted repository.
#[derive(Debug, Clone, Copy)]
struct Binding {
    id: RepositoryId,
    /// Whether unbound files belong to it too. A manifest of format 1 can be unbound.
    accepts_unbound: bool,
}

/// An open repository.
#[derive(Debug, Clone)]
pub struct Repository {
    storage: Storage,
    key: Option<BackupKey>,
    binding: Option<Binding>,
    /// The readers of new files in a directory, who are those of `config.json`.
    access: FileAccess,
}

impl Repository {
    /// Creates a repository in an empty location. `key` is called once the location is known to be usable.
    pub async fn init(
        location: Location,
        key: impl FnOnce() -> Result<Option<BackupKey>>,
        warn: WarningSink,
    ) -> Result<Self> {
        if let Location::Directory(path) = &location {
            let created = files::create_directories(path, FileAccess::Private);
            created.map_err(|error| StorageError::new(&location, "create", "", &error))?;
        }
        let mut this = Self::connect(location, None, warn)?;
        let found = this.storage.entries("").await?;
        if let Some(name) = found.files.iter().chain(&found.directories).find(|name| *name != "lost+found") {
            return Err(BackupError::Refused(format!(
                "{} is not empty ({name} already exists); nothing was changed; choose an empty directory or prefix",
                this.location()
            )));
        }
        this.key = key()?;
        this.write_config(Binding { id: RepositoryId(codec::random_bytes()), accepts_unbound: false }).await
    }

    /// Replaces a lost or corrupt `config.json`. Returns the backups that then belong to the repository, each with the
    /// ID of its cluster.
    ///
    /// # Errors
    /// Changes nothing if the file is intact, or unless `key` reads all manifests and they are from one repository.
    pub async fn recover(
        location: Location,
        key: Option<BackupKey>,
        warn: WarningSink,
    ) -> Result<BTreeMap<BackupId, String>> {
        let this = Self::connect(location, key, warn)?;
        let refuse = |reason: &str| {
            Err(BackupError::Refused(format!("cannot recover {}, and nothing was changed: {reason}", this.location())))
        };
        match this.read_config().await {
            Ok(config) if config.key_check.is_some() && !this.is_encrypted() => {
                return refuse("it is encrypted; pass --key-file");
            }
            Ok(config) if this.check_key(config.key_check.as_deref()).is_ok() => {
                return refuse(
                    "its config.json is intact, and `quorate backup list` shows the backups that it accepts",
                );
            }
            Ok(_) | Err(BackupError::File(_)) => {}
            Err(error) => return Err(error),
        }
        let mut defects = Defects::default();
        let mut groups = BTreeMap::<_, BTreeMap<_, _>>::new();
        for id in this.manifest_names().await? {
            let read = this.decode(manifest_path(id)).await.and_then(|file| {
                let origin = serde_json::from_slice::<BackupOrigin>(&file.content);
                Ok((file.repository, origin.map_err(|_| corrupt(manifest_path(id)))?.cluster))
            });
            if let Some((repository, cluster)) = defects.absorb(id, read)? {
                groups.entry(repository).or_default().insert(id, cluster);
            }
        }
        // The readable manifests could be the foreign ones, with another key or with none.
        if !defects.is_empty() {
            return refuse(&format!(
                "\n{defects}check the key; if it is right, move these files out of the repository"
            ));
        }
        let Some((repository, own)) = groups.last_key_value() else {
            return refuse("it has no backups; check the location");
        };
        // Only its cluster shows that an unbound backup belongs here.
        let clusters: BTreeSet<_> = own.values().collect();
        let is_foreign = |(id, backups): (&Option<RepositoryId>, &BTreeMap<BackupId, String>)| match id {
            Some(_) => id != repository,
            None => backups.values().any(|cluster| !clusters.contains(cluster)),
        };
        if groups.iter().any(is_foreign) {
            let describe = |(number, backups): (usize, &BTreeMap<BackupId, String>)| {
                let line = |(id, cluster)| format!("  group {number}: {MANIFESTS}/{id} of cluster {cluster:.8}\n");
                backups.iter().map(line).collect::<Vec<_>>()
            };
            let lines = (1..).zip(groups.values()).flat_map(describe).collect::<Vec<_>>().concat();
            return refuse(&format!(
                "the backups may be from several repositories:\n{lines}keep one group, and move the other files away"
            ));
        }
        let id = repository.unwrap_or_else(|| RepositoryId(codec::random_bytes()));
        this.write_config(Binding { id, accepts_unbound: groups.contains_key(&None) }).await?;
        Ok(groups.into_values().flatten().collect())
    }

    async fn write_config(self, binding: Binding) -> Result<Self> {
        let content = if binding.accepts_unbound { &[] } else { BOUND_ONLY };
        let seal = |key| STANDARD.encode(codec::encode(Some(key), Some(binding.id), CONFIG, content));
        let config = RepositoryConfig { format: FORMAT, key_check: self.key.as_ref().map(seal) };
        self.upload(CONFIG, to_json(&config)).await?;
        self.read_config().await?;
        Ok(Self { binding: self.is_encrypted().then_some(binding), ..self })
    }

    async fn read_config(&self) -> Result<RepositoryConfig> {
        let parse = |file: Bytes| std::future::ready(serde_json::from_slice::<serde_json::Value>(&file).ok());
        let json = self.read_checked(CONFIG, parse).await?;
        if let Some(found) = json["format"].as_u64().filter(|found| *found != FORMAT) {
            return Err(BackupError::UnsupportedFormat { path: format!("{}/{CONFIG}", self.location()), found });
        }
        RepositoryConfig::deserialize(json).map_err(|_| corrupt(CONFIG.to_owned()))
    }

    /// Opens a repository, and checks its format and the key. `warn` reports an outage of the server while it lasts.
    pub async fn open(location: Location, key: Option<BackupKey>, warn: WarningSink) -> Result<Self> {
        if matches!(&location, Location::Directory(path) if path.try_exists().is_ok_and(|exists| !exists)) {
            return Err(unusable_config(&location, Defect::Missing));
        }
        let this = Self::connect(location, key, warn)?;
        let read_binding = async || match this.read_config().await {
            Err(BackupError::File(file)) => Err(unusable_config(this.location(), file.defect)),
            config => this.check_key(config?.key_check.as_deref()),
        };
        // The file has no checksum, so a corrupt response can look like another key or format.
        let binding = match read_binding().await {
            Err(error) if !matches!(error, BackupError::Storage(_)) => read_binding().await?,
            binding => binding?,
        };
        Ok(Self { binding, ..this })
    }

    /// Compares the key with the key check of `config.json`. Returns the binding of an encrypted repository.
    fn check_key(&self, key_check: Option<&str>) -> Result<Option<Binding>> {
        let path = format!("{}/{CONFIG}", self.location());
        match (&self.key, key_check) {
            (None, None) => Ok(None),
            (Some(key), Some(check)) => {
                let corrupt = || unusable_config(self.location(), Defect::Corrupt);
                let mut check = STANDARD.decode(check).map_err(|_| corrupt())?;
                let nonce = *check.last_chunk().ok_or_else(corrupt)?;
                let file = codec::decode(Some(key), CONFIG, &mut check).ok_or(BackupError::WrongKey { path })?;
                // An unbound key check has no ID, but its nonce is just as random and authentic.
                let id = file.repository.unwrap_or(RepositoryId(nonce));
                Ok(Some(Binding { id, accepts_unbound: file.content != BOUND_ONLY }))
            }
            (None, Some(_)) => Err(BackupError::Refused(format!("{} is encrypted; pass --key-file", self.location()))),
            // Otherwise, write access to the repository would be enough to turn encryption off.
            (Some(_), None) => Err(BackupError::Refused(format!(
                "a key was given, but {path} says that the repository is not encrypted; if that is as intended, omit \
                 --key-file"
            ))),
        }
    }

    fn connect(location: Location, key: Option<BackupKey>, warn: WarningSink) -> Result<Self> {
        let config = match &location {
            Location::Directory(root) => root.join(CONFIG).symlink_metadata().ok(),
            Location::S3 { .. } => None,
        };
        let access = config.as_ref().map_or(FileAccess::Private, FileAccess::of);
        Ok(Self { storage: Storage::connect(location, warn)?, key, binding: None, access })
    }

    /// Returns the place where the repository is stored.
    #[must_use]
    pub const fn location(&self) -> &Location {
        self.storage.location()
    }

    pub(crate) const fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }

    /// Lists the IDs that the files in `backups/` claim, oldest first. They are not authenticated.
    pub(crate) async fn manifest_names(&self) -> Result<Vec<BackupId>> {
        let names = self.storage.list(MANIFESTS).await?.into_keys();
        Ok(names.filter_map(|name| name.parse().ok()).collect::<BTreeSet<_>>().into_iter().collect())
    }

    /// Reads the manifests of all backups, oldest first. Unusable ones are added to `defects` instead.
    pub async fn backups(&self, defects: &mut Defects) -> Result<Vec<BackupManifest>> {
        self.listed_manifests(&self.manifest_names().await?, defects).await
    }

    /// Reads the newest usable manifest. Unusable files with later names are added to `defects`.
    pub async fn latest(&self, defects: &mut Defects) -> Result<Option<BackupManifest>> {
        'listing: loop {
            let names = self.manifest_names().await?;
            for id in names.iter().rev() {
                if let Some(manifest) = self.listed_manifests(&[*id], defects).await?.pop() {
                    return Ok(Some(manifest));
                }
                // The newest backup is pruned only after a later one has finished.
                if self.manifest_names().await? != names {
                    continue 'listing;
                }
            }
            return Ok(None);
        }
    }

    /// Reads the manifest of a finished backup. An unusable one is added to `defects` instead.
    pub async fn manifest(&self, id: BackupId, defects: &mut Defects) -> Result<Option<BackupManifest>> {
        defects.absorb(id, self.read_json(manifest_path(id)).await)
    }

    /// Reads the manifests of a listing. It leaves out those that have been pruned since, and so are no longer listed.
    pub(crate) async fn listed_manifests(
        &self,
        ids: &[BackupId],
        defects: &mut Defects,
    ) -> Result<Vec<BackupManifest>> {
        let mut manifests = Vec::new();
        let mut not_found = BTreeSet::new();
        for id in ids {
            match self.read_json(manifest_path(*id)).await {
                Err(BackupError::File(file)) if file.defect == Defect::Missing => drop(not_found.insert(*id)),
                result => manifests.extend(defects.absorb::<BackupManifest>(*id, result)?),
            }
        }
        if !not_found.is_empty() {
            for id in self.manifest_names().await?.into_iter().filter(|id| not_found.contains(id)) {
                defects.insert(id, FileDefect { path: manifest_path(id), defect: Defect::Unreadable });
            }
        }
        Ok(manifests)
    }

    /// Commits a backup, and checks that the repository has kept its manifest.
    pub(crate) async fn commit(&self, manifest: &BackupManifest) -> Result<()> {
        self.write_json(manifest_path(manifest.id), manifest).await?;
        self.decode(manifest_path(manifest.id)).await.map(drop)
    }

    async fn read_json<T: DeserializeOwned>(&self, path: String) -> Result<T> {
        let file = self.decode(path.clone()).await?;
        if self.binding.is_some_and(|own| file.repository.map_or(!own.accepts_unbound, |id| id != own.id)) {
            return Err(FileDefect { path, defect: Defect::Foreign }.into());
        }
        if let Ok(FileFormat { format }) = serde_json::from_slice(&file.content)
            && format > MANIFEST_FORMAT
        {
            // Treating it as corrupt would let `prune` delete older files that it refers to.
            return Err(BackupError::Refused(format!(
                "{path} has format {format}, but this version supports up to {MANIFEST_FORMAT}; upgrade Quorate"
            )));
        }
        serde_json::from_slice(&file.content).map_err(|_| corrupt(path))
    }

    async fn write_json(&self, path: String, value: &impl Serialize) -> Result<()> {
        self.write(path, self.binding.map(|binding| binding.id), to_json(value)).await.map(drop)
    }

    /// Deletes a file if it exists.
    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        Ok(self.storage.delete(path).await?)
    }

    /// Downloads, authenticates and decompresses a file.
    async fn decode(&self, path: String) -> Result<DecodedFile> {
        let decode = |file: Bytes| {
            let key = self.key.clone();
            let path = path.clone();
            blocking(move || codec::decode(key.as_ref(), &path, &mut Vec::from(file)))
        };
        self.read_checked(&path, decode).await
    }

    /// Downloads and decodes a file. It is corrupt only if `decode` rejects two downloads.
    async fn read_checked<T, F: Future<Output = Option<T>>>(
        &self,
        path: &str,
        decode: impl Fn(Bytes) -> F,
    ) -> Result<T> {
        for _ in 0..2 {
            let decoded = match self.download(path).await? {
                FileContent::Missing => {
                    return Err(FileDefect { path: path.to_owned(), defect: Defect::Missing }.into());
                }
                FileContent::TooLarge => None,
                FileContent::Bytes(file) => decode(file).await,
            };
            if let Some(decoded) = decoded {
                return Ok(decoded);
            }
        }
        Err(corrupt(path.to_owned()))
    }

    /// Compresses, encrypts and uploads a file. Returns its size in the repository.
    async fn write(&self, path: String, binding: Option<RepositoryId>, content: Vec<u8>) -> Result<u32> {
        let key = self.key.clone();
        let length = content.len();
        let (file, path) = blocking(move || (codec::encode(key.as_ref(), binding, &path, &content), path)).await;
        let size = u32::try_from(file.len()).ok().filter(|_| length.max(file.len()) <= FILE_BYTES_MAX);
        let size = size.ok_or_else(|| {
            BackupError::Refused(format!("cannot write {path}: it has {length} bytes; the limit is {FILE_BYTES_MAX}"))
        })?;
        self.upload(&path, file).await.map(|()| size)
    }

    /// Downloads a file. A refusal is a defect of this file if the storage still serves `config.json`.
    async fn download(&self, path: &str) -> Result<FileContent> {
        let read = |path| self.storage.read(path, FILE_BYTES_MAX as u64);
        let error = match read(path).await {
            Err(error) if error.is_refusal() && path != CONFIG => error,
            other => return Ok(other?),
        };
        if !matches!(read(CONFIG).await, Ok(FileContent::Bytes(_))) {
            return Err(error.into());
        }
        self.storage.warn(&error.to_string());
        Err(FileDefect { path: path.to_owned(), defect: Defect::Unreadable }.into())
    }

    async fn upload(&self, path: &str, file: Vec<u8>) -> Result<()> {
        Ok(self.storage.write(path, file, self.access).await?)
    }
}

pub(crate) fn manifest_path(id: BackupId) -> String {
    format!("{MANIFESTS}/{id}")
}

fn unusable_config(location: &Location, defect: Defect) -> BackupError {
    BackupError::Refused(format!(
        "{location}/{CONFIG} {defect}, so none of the backups there can be used; check the location, or run `quorate \
         backup init` for a new repository; `quorate backup init --recover` replaces the file"
    ))
}

fn corrupt(path: String) -> BackupError {
    FileDefect { path, defect: Defect::Corrupt }.into()
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all maps in a repository have string keys")
}

pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
