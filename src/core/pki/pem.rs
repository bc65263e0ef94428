//! Reading and writing of PEM files. Errors include the path, and existing files are replaced only on request.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::files::{self, FileAccess};
use crate::text;

/// Maximum size of a PEM file. Real ones have a few kilobytes, but a wrong path could name a file of any size.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// An error from reading or writing a PEM file. No file was changed unless the variant states otherwise.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum PemError {
    /// The file is missing or cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// The file is too large to be a certificate or a key.
    #[error("{} is too large for a certificate or key (over {FILE_BYTES_MAX} bytes); check the path", path.display())]
    TooLarge { path: PathBuf },
    /// The file has no PEM section of the expected type.
    #[error("{} has no {what} in PEM format; expected a line -----BEGIN {begin}-----", path.display())]
    Empty {
        path: PathBuf,
        /// The expected content, such as `certificate` or `private key`.
        what: &'static str,
        begin: &'static str,
    },
    /// A PEM section is truncated or is not valid base64.
    #[error("the PEM file {} is corrupt: {reason}; copy it again", path.display())]
    Corrupt { path: PathBuf, reason: String },
    /// The key file is accessible to other users, who could use it to impersonate its owner.
    #[error(
        "the key {0} has mode {mode:04o}, so others can read it; run `chmod 600 {0}`, or mount its Kubernetes Secret \
         with defaultMode 0440 and an fsGroup", path.display()
    )]
    KeyMode { path: PathBuf, mode: u32 },
    /// The file already exists. It is not overwritten, because it may be the only copy of a key.
    #[error(
        "{} already exists; choose another name or directory, or pass --force to replace it",
        path.display()
    )]
    Exists { path: PathBuf },
    /// Writing failed, and any partially written file was removed. If only the directory fsync failed, both files
    /// exist.
    #[error("cannot write {}: {source}", path.display())]
    Unwritable { path: PathBuf, source: io::Error },
}

/// Reads all certificates from a PEM file, in order.
///
/// # Errors
/// Fails if the file is unreadable or corrupt, or contains no certificate.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PemError> {
    read_sections(path, "certificate", "CERTIFICATE")
}

/// Reads all revocation lists from a PEM file.
///
/// # Errors
/// Fails if the file is unreadable or corrupt, or contains no revocation list.
pub fn read_revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
    read_sections(path, "revocation list", "X509 CRL")
}

fn read_sections<T: PemObject>(path: &Path, what: &'static str, begin: &'static str) -> Result<Vec<T>, PemError> {
    let (text, _) = read(path)?;
    match T::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(sections) if sections.is_empty() => Err(PemError::Empty { path: path.to_owned(), what, begin }),
        sections => sections.map_err(|e| PemError::Corrupt { path: path.to_owned(), reason: e.to_string() }),
    }
}

/// Reads the first private key from a PEM file.
///
/// # Errors
/// Fails if the file is unreadable or corrupt, contains no key, or is accessible to other users.
pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, PemError> {
    let (text, metadata) = read(path)?;
    // Check the content before the mode, because suggesting `chmod` for a wrong path would be misleading.
    let key = PrivateKeyDer::from_pem_slice(&text).map_err(|e| match e {
        rustls_pki_types::pem::Error::NoItemsFound => {
            PemError::Empty { path: path.to_owned(), what: "private key", begin: "PRIVATE KEY" }
        }
        e => PemError::Corrupt { path: path.to_owned(), reason: e.to_string() },
    })?;
    require_private(path, &metadata).map(|()| key)
}

/// Reads a key in another format than PEM.
///
/// # Errors
/// Fails if the file is unreadable or is accessible to other users.
pub fn read_secret(path: &Path) -> Result<Vec<u8>, PemError> {
    let (text, metadata) = read(path)?;
    require_private(path, &metadata).map(|()| text)
}

/// Durably creates a file that only its owner can access.
///
/// # Errors
/// Returns [`PemError::Exists`] if the file exists, and [`PemError::Unwritable`] for I/O errors.
pub fn write_secret(path: &Path, text: &str) -> Result<(), PemError> {
    write_new(path, text, FileAccess::Private)
}

fn require_private(path: &Path, metadata: &Metadata) -> Result<(), PemError> {
    if !files::has_trusted_owner(metadata) {
        files::require_not_planted(path).map_err(|source| PemError::Unreadable { path: path.to_owned(), source })?;
    }
    let mode = metadata.mode() & 0o7777;
    if is_private(metadata.uid(), mode) { Ok(()) } else { Err(PemError::KeyMode { path: path.to_owned(), mode }) }
}

/// Returns whether a file is protected well enough for a key. As in `PostgreSQL`, root may let a group read the file.
/// Kubernetes mounts a Secret in that way for a pod that does not run as root.
const fn is_private(owner: u32, mode: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

/// Reads a file's text as UTF-8, and its metadata, through a single open handle.
fn read(path: &Path) -> Result<(Vec<u8>, Metadata), PemError> {
    let unreadable = |source| PemError::Unreadable { path: path.to_owned(), source };
    let file = File::open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    let mut bytes = Vec::new();
    let read = file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if u64::try_from(read).map_or(true, |read| read > FILE_BYTES_MAX) {
        return Err(PemError::TooLarge { path: path.to_owned() });
    }
    Ok((text::decode_lossy(&bytes).into_owned().into_bytes(), metadata))
}

/// Creates both a certificate file and its key file, or neither. A missing directory is created private.
///
/// # Errors
/// Returns [`PemError::Exists`] if either file exists, and [`PemError::Unwritable`] for I/O errors.
pub fn write_pair(certificate: (&Path, &str), key: (&Path, &str)) -> Result<(), PemError> {
    for path in [certificate.0, key.0] {
        if path.symlink_metadata().is_ok() {
            return Err(PemError::Exists { path: path.to_owned() });
        }
    }
    if let Some(directory) = key.0.parent() {
        create_directory(directory)?;
    }
    write_new(key.0, key.1, FileAccess::Private)?;
    write_new(certificate.0, certificate.1, FileAccess::Public).inspect_err(|_| remove_quietly(key.0))
}

/// Replaces a certificate file and its key file.
///
/// Each file is replaced atomically, but a concurrent reader may see the new key with the old certificate.
///
/// # Errors
/// Returns [`PemError::Unwritable`] for I/O errors. Nothing changes unless both temporary files were written.
pub fn replace_pair(certificate: (&Path, &str), key: (&Path, &str)) -> Result<(), PemError> {
    if let Some(directory) = key.0.parent() {
        create_directory(directory)?;
    }
    let temp_key = key.0.with_added_extension("new");
    let temp_certificate = certificate.0.with_added_extension("new");
    let remove_temps = || [&temp_key, &temp_certificate].map(|path| remove_quietly(path));
    remove_temps();
    let replaced = write_new(&temp_key, key.1, FileAccess::Private)
        .and_then(|()| write_new(&temp_certificate, certificate.1, FileAccess::Public))
        .and_then(|()| files::rename(&temp_key, key.0).map_err(unwritable(key.0)))
        .and_then(|()| files::rename(&temp_certificate, certificate.0).map_err(unwritable(certificate.0)));
    remove_temps();
    replaced
}

/// Atomically creates or replaces a world-readable file.
///
/// # Errors
/// Returns [`PemError::Unwritable`] for I/O errors. The file is unchanged unless only the directory fsync failed.
pub fn replace(path: &Path, text: &str) -> Result<(), PemError> {
    files::replace(path, text.as_bytes(), FileAccess::Public).map_err(unwritable(path))
}

fn unwritable(path: &Path) -> impl FnOnce(io::Error) -> PemError {
    |source| PemError::Unwritable { path: path.to_owned(), source }
}

fn create_directory(directory: &Path) -> Result<(), PemError> {
    files::create_key_directory(directory).map_err(unwritable(directory))
}

/// Creates a new file and fsyncs it, so that a crash cannot lose the key of a certificate that is already distributed.
fn write_new(path: &Path, text: &str, access: FileAccess) -> Result<(), PemError> {
    let mut file = files::create_new(path, access).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => PemError::Exists { path: path.to_owned() },
        _ => unwritable(path)(error),
    })?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written.and_then(|()| files::sync_parent(path)).inspect_err(|_| remove_quietly(path)).map_err(unwritable(path))
}

/// Removes a partial or temporary file. Ignores errors, so that the caller reports the original failure.
fn remove_quietly(path: &Path) {
    drop(fs::remove_file(path));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_may_let_a_group_read_a_key() {
        let modes = [0o400, 0o600, 0o440, 0o640, 0o660, 0o650, 0o604, 0o644];
        let accepted = |owner| modes.into_iter().filter(|mode| is_private(owner, *mode)).collect::<Vec<_>>();
        assert_eq!(accepted(0), [0o400, 0o600, 0o440, 0o640]);
        assert_eq!(accepted(1000), [0o400, 0o600]);
    }
}
