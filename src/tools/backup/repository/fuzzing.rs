//! The entry point through which `tests/fuzz` reaches the private decoders of backup files. It is not a stable API.
//!
//! The input is the content of a file, which is stored with a valid checksum in a repository in memory. A writer of an
//! unencrypted repository can do the same.

use std::hint::black_box;

use quorate_model::objects::ObjectSnapshot;
use quorate_pki::files::FileAccess;
use quorate_protocol::access::AccessPolicy;
use quorate_protocol::types::WallTime;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{BackupId, CONFIG, FileKind, MARKERS, PartitionDirectory, Repository, codec, manifest_path, to_json};
use crate::error::{Defects, Result};
use crate::segment::{EntryData, Segment, append};
use crate::storage::Storage;

const NOW: WallTime = WallTime::from_millis(1_800_000_000_000);
const BACKUP_ID: &str = "20270104T020304Z-07f3a9c2";

/// Reads a file of the kind that the first byte of `input` selects, with the rest as its content.
///
/// # Panics
/// Panics if decoded content changes when it is encoded and decoded again.
pub async fn read_file(input: &[u8]) -> Result<()> {
    let Some((kind, content)) = input.split_first() else { return Ok(()) };
    let repository =
        Repository { storage: Storage::in_memory(), key: None, binding: None, access: FileAccess::Private };
    let directory = repository.partition(0, 0);
    let id = BACKUP_ID.parse().expect("the ID is valid");
    match kind {
        b'c' => {
            repository.upload(CONFIG, content.to_vec()).await?;
            repository.read_config().await?;
        }
        b'm' => read_manifest(&repository, id, content).await?,
        b's' => {
            repository.write(format!("{MARKERS}/{id}"), None, content.to_vec()).await?;
            for marker in repository.markers().await?.authentic {
                black_box((marker.state(NOW, Some(NOW)), marker.content.backups().count()));
                assert_json_is_stable(&marker.content);
            }
        }
        b'p' => {
            let file = directory.write(id, 0, FileKind::Partition, content.to_vec()).await?;
            assert_postcard_is_stable(&directory.read_manifest(&file).await?);
        }
        b'i' => read_segment(&directory, id, FileKind::Index, content).await?,
        b'd' => read_segment(&directory, id, FileKind::Data, content).await?,
        b'n' => {
            let name = String::from_utf8_lossy(content);
            black_box(name.parse::<BackupId>().ok());
            repository.upload(&format!("data/{:016x}/0/{name}", directory.source), Vec::new()).await?;
            black_box(directory.list().await?.files().count());
        }
        b'z' => {
            let mut file = [content, codec::checksum(CONFIG, content).as_ref()].concat();
            black_box(codec::decode(None, CONFIG, &mut file));
        }
        _ => {}
    }
    Ok(())
}

async fn read_manifest(repository: &Repository, id: BackupId, content: &[u8]) -> Result<()> {
    repository.write(manifest_path(id), None, content.to_vec()).await?;
    let Some(manifest) = repository.manifest(id, &mut Defects::default()).await? else { return Ok(()) };
    black_box((manifest.total(), manifest.id.to_string()));
    if let Some(access) = &manifest.access {
        black_box(access.absent_from(&access.additions(&AccessPolicy::default(), NOW)));
    }
    assert_json_is_stable(&manifest);
    manifest.require_supported()
}

async fn read_segment(directory: &PartitionDirectory<'_>, id: BackupId, kind: FileKind, content: &[u8]) -> Result<()> {
    let file = directory.write(id, 0, kind, content.to_vec()).await?;
    let segment = Segment {
        index: file,
        data: file,
        tables: Default::default(),
        has_blobs: false,
        entries: u32::MAX,
        bytes: 0,
        current_bytes: 0,
        obsolete: vec![0b100],
    };
    if kind == FileKind::Index {
        for (_, entry) in segment.read_index(directory).await?.flatten() {
            black_box((entry.inline_bytes(), entry.require_supported(id).is_ok()));
            assert_postcard_is_stable(&entry);
        }
        return Ok(());
    }
    for (_, entry) in segment.read_data(directory).await?.flatten() {
        assert_postcard_is_stable(&entry);
        if let EntryData::Object { properties, .. } = entry {
            black_box(ObjectSnapshot::from(properties));
        }
    }
    Ok(())
}

fn assert_json_is_stable<T: Serialize + DeserializeOwned>(value: &T) {
    let encoded = to_json(value);
    assert_eq!(to_json(&serde_json::from_slice::<T>(&encoded).expect("an encoding decodes")), encoded);
}

fn assert_postcard_is_stable<T: Serialize + DeserializeOwned>(value: &T) {
    let mut first = Vec::new();
    append(&mut first, value);
    let mut second = Vec::new();
    append(&mut second, &postcard::from_bytes::<T>(&first).expect("an encoding decodes"));
    assert_eq!(first, second);
}
