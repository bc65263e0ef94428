//! Compression, encryption and integrity of whole files.
//!
//! ```text
//!   with a key      ChaCha20-Poly1305(zstd frame) | tag, 16 bytes | random nonce, 12 bytes
//!   without a key   zstd frame | SHA-256 of the path, a zero byte and the frame
//! ```
//!
//! The path is the associated data. No path is ever used for other content, so a file that decodes is the one that was
//! written, and manifests need not list hashes.
//!
//! Repositories can share a key. A file is *bound* to one by a skippable zstd frame with its [`RepositoryId`], which
//! follows the first frame and is authenticated with it. A file without that frame is *unbound*.

use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_pki::pem;

use crate::error::{BackupError, Result};

/// The maximum size of a file before and after compression. It fits a full segment followed by the largest item.
pub(super) const FILE_BYTES_MAX: usize = 96 << 20;
/// The fastest regular zstd level, which keeps up with the network on one core.
const COMPRESSION_LEVEL: i32 = 1;
/// The start of a key file. It keeps another secret from being taken for a backup key.
const KEY_PREFIX: &str = "quorate-backup-key-";

/// The magic number and the length of the skippable frame that holds a [`RepositoryId`].
const BINDING_HEADER: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 12, 0, 0, 0];

/// The random identity of an encrypted repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RepositoryId(pub(super) [u8; NONCE_LEN]);

/// An authentic file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DecodedFile {
    pub(super) content: Vec<u8>,
    pub(super) repository: Option<RepositoryId>,
}

/// The 256-bit key that encrypts a repository.
#[derive(Debug, Clone)]
pub struct BackupKey(Arc<LessSafeKey>);

impl BackupKey {
    /// Generates a key and writes it durably to a new file with mode 0600. Fails if the file exists.
    pub fn create(path: &Path) -> Result<Self> {
        let text = format!("{KEY_PREFIX}{}\n", STANDARD.encode(random_bytes::<32>()));
        pem::write_secret(path, &text).map_err(|error| BackupError::Refused(error.to_string()))?;
        Self::load(path)
    }

    /// Reads a key file. Fails if other users can access it.
    pub fn load(path: &Path) -> Result<Self> {
        let text = pem::read_secret(path).map_err(|error| BackupError::Refused(error.to_string()))?;
        let bytes =
            text.trim_ascii().strip_prefix(KEY_PREFIX.as_bytes()).and_then(|encoded| STANDARD.decode(encoded).ok());
        let key = bytes.and_then(|bytes| UnboundKey::new(&CHACHA20_POLY1305, &bytes).ok());
        key.map(|key| Self(Arc::new(LessSafeKey::new(key)))).ok_or_else(|| {
            let path = path.display();
            BackupError::Refused(format!("{path} is not a backup key; use the file that `quorate backup init` created"))
        })
    }
}

pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random numbers");
    bytes
}

pub(super) fn encode(key: Option<&BackupKey>, repository: Option<RepositoryId>, path: &str, content: &[u8]) -> Vec<u8> {
    let mut file = zstd::bulk::compress(content, COMPRESSION_LEVEL).expect("zstd can compress any buffer");
    if let Some(RepositoryId(id)) = repository {
        file.extend(BINDING_HEADER.into_iter().chain(id));
    }
    file.reserve_exact(SHA256_OUTPUT_LEN);
    if let Some(BackupKey(key)) = key {
        let nonce = random_bytes();
        let sealed = key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(path), &mut file);
        sealed.expect("a file is far below the cipher's size limit");
        file.extend(nonce);
    } else {
        file.extend(checksum(path, &file).as_ref());
    }
    file
}

/// Returns the content of a file, or `None` unless [`encode`] produced it for this key and path.
pub(super) fn decode(key: Option<&BackupKey>, path: &str, file: &mut [u8]) -> Option<DecodedFile> {
    let frame = if let Some(BackupKey(key)) = key {
        let (sealed, nonce) = file.split_last_chunk_mut::<NONCE_LEN>()?;
        &*key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(path), sealed).ok()?
    } else {
        let (frame, expected) = file.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
        (checksum(path, frame).as_ref() == expected).then_some(frame)?
    };
    let (frame, binding) = frame.split_at_checked(zstd::zstd_safe::find_frame_compressed_size(frame).ok()?)?;
    let repository = match binding {
        [] => None,
        _ => Some(RepositoryId(binding.strip_prefix(&BINDING_HEADER)?.try_into().ok()?)),
    };
    let size = usize::try_from(zstd::zstd_safe::get_frame_content_size(frame).ok()??).ok()?;
    Some(DecodedFile { content: zstd::bulk::decompress(frame, size.min(FILE_BYTES_MAX)).ok()?, repository })
}

pub(super) fn checksum(path: &str, frame: &[u8]) -> digest::Digest {
    let mut context = digest::Context::new(&SHA256);
    for part in [path.as_bytes(), &[0], frame] {
        context.update(part);
    }
    context.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_of_content_path_or_key_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let [key, other] = ["a", "b"].map(|name| BackupKey::create(&directory.path().join(name)).unwrap());
        for key in [Some(&key), None] {
            let repository = key.map(|_| RepositoryId(random_bytes()));
            let file = encode(key, repository, "path", b"secret");
            assert_eq!(file.windows(6).any(|bytes| bytes == b"secret"), key.is_none());
            assert_eq!(
                decode(key, "path", &mut file.clone()).unwrap(),
                DecodedFile { content: b"secret".into(), repository }
            );
            assert_eq!(decode(key, "other", &mut file.clone()), None);
            assert_eq!(decode(Some(&other), "path", &mut file.clone()), None);
            for at in 0..file.len() {
                assert_eq!(decode(key, "path", &mut file[..at].to_vec()), None);
                let mut flipped = file.clone();
                flipped[at] ^= 1;
                assert_eq!(decode(key, "path", &mut flipped), None);
            }
        }
    }

    #[test]
    fn file_that_expands_beyond_the_limit_is_rejected() {
        assert!(decode(None, "path", &mut encode(None, None, "path", &vec![0; FILE_BYTES_MAX + 1])).is_none());
    }
}
