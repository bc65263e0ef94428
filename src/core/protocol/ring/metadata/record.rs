//! The encodings of the cluster metadata, on disk and on the wire.
//!
//! ```text
//!   format 2 (level 1)   2 | registry | layout | optional previous layout | access policy | table settings
//!   format 3 (level 2)   3 | section count | (tag u8 | length | content) for each section, by ascending tag
//! ```
//!
//! Format 2 is only decoded, never written. In format 3, a new setting is a new section, which is omitted until its
//! level is enabled. A grant names its kind of resource in text, so a new kind needs no new section. An unknown section
//! is an error: a member that skipped it would neither obey it nor pass it on.

use std::collections::BTreeMap;

use super::ClusterMetadata;
use crate::access::{AccessPolicy, Quotas};
use crate::formats::{ClusterFormats, FormatLevel};
use crate::ring::{Layout, LayoutError, MemberRegistry, RegistryError, Tables, TablesError};
use crate::settings::ClusterSettings;
use crate::wire::encode_control;

/// An error from decoding cluster metadata that came from a peer or from disk. No state has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// The metadata has an unknown format version, probably from a newer release.
    #[error("cluster metadata format version {0} is not supported; upgrade quorate")]
    Format(u8),
    /// The metadata has a section with an unknown tag, probably from a newer release.
    #[error("section {0} of the cluster metadata is not supported; upgrade quorate")]
    Section(u8),
    /// The bytes cannot be decoded as cluster metadata.
    #[error("cannot decode the cluster metadata: the record is malformed")]
    Malformed,
    /// The member registry is invalid.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The layout is invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The table settings are invalid.
    #[error(transparent)]
    Tables(#[from] TablesError),
}

const POSITIONAL_FORMAT: u8 = 2;
const SECTIONS_FORMAT: u8 = 3;

/// The tags of the sections. A tag is never reused.
mod tag {
    pub(super) const FORMATS: u8 = 1;
    pub(super) const REGISTRY: u8 = 2;
    pub(super) const LAYOUT: u8 = 3;
    pub(super) const PREVIOUS_LAYOUT: u8 = 4;
    pub(super) const ACCESS: u8 = 5;
    pub(super) const TABLES: u8 = 6;
    pub(super) const REVOKED_CERTIFICATES: u8 = 7;
    pub(super) const QUOTAS: u8 = 8;
    pub(super) const SETTINGS: u8 = 9;
}

/// The components of a record in either format, before they are validated.
struct Components<'a> {
    formats: ClusterFormats,
    registry: &'a [u8],
    layout: &'a [u8],
    previous_layout: Option<&'a [u8]>,
    access: AccessPolicy,
    tables: &'a [u8],
    settings: ClusterSettings,
}

impl ClusterMetadata {
    /// Encodes the metadata for the disk or for another member.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        self.to_record_at(self.formats.prepared())
    }

    /// Encodes the metadata in the format of `level`, and omits what that format cannot hold. This is safe for an older
    /// administrator that sends the metadata back, because a merge removes nothing.
    #[must_use]
    pub fn to_record_at(&self, level: FormatLevel) -> Vec<u8> {
        let registry = self.registry.to_record();
        let layout = self.layout.to_record_at(level);
        // Release 0.3 requires consecutive numbers.
        let is_decodable = |it: &&Layout| level >= FormatLevel::V3 || it.id().number() == self.layout.id().number() - 1;
        let previous_layout = self.previous_layout.as_ref().filter(is_decodable).map(|it| it.to_record_at(level));
        let tables = self.tables.to_record_at(level);
        let settings = self.settings.at(level);
        let mut sections = BTreeMap::from([
            (tag::FORMATS, encode_control(&self.formats.capped(level)).into()),
            (tag::REGISTRY, registry),
            (tag::LAYOUT, layout),
            (tag::ACCESS, encode_control(&self.access).into()),
            (tag::TABLES, tables.into()),
        ]);
        sections.extend(previous_layout.map(|record| (tag::PREVIOUS_LAYOUT, record)));
        if !self.access.certificates.is_empty() {
            sections.insert(tag::REVOKED_CERTIFICATES, encode_control(&self.access.certificates).into());
        }
        if !self.access.quotas().is_empty() {
            sections.insert(tag::QUOTAS, encode_control(self.access.quotas()).into());
        }
        if !settings.is_empty() {
            sections.insert(tag::SETTINGS, encode_control(&settings).into());
        }
        encode_control(&(SECTIONS_FORMAT, sections)).into()
    }

    /// Decodes and validates metadata in any supported format.
    pub fn from_record(record: &[u8]) -> Result<Self, MetadataError> {
        let Components { formats, registry, layout, previous_layout, access, tables, settings } = match record {
            [POSITIONAL_FORMAT, rest @ ..] => decode_positional(rest)?,
            [SECTIONS_FORMAT, rest @ ..] => decode_sections(rest)?,
            [other, ..] => return Err(MetadataError::Format(*other)),
            [] => return Err(MetadataError::Malformed),
        };
        let tables = Tables::from_record(tables)?;
        let metadata = Self::new(MemberRegistry::from_record(registry)?, Layout::from_record(layout)?)?;
        let previous_layout = previous_layout.map(Layout::from_record).transpose()?;
        if previous_layout.as_ref().is_some_and(|previous| !metadata.layout.is_child_of(previous.id())) {
            return Err(MetadataError::Malformed);
        }
        Ok(Self { previous_layout, tables, access, formats, settings, ..metadata })
    }
}

fn decode_positional(bytes: &[u8]) -> Result<Components<'_>, MetadataError> {
    let ((registry, layout, previous_layout, access), tables) =
        postcard::take_from_bytes(bytes).map_err(|_| MetadataError::Malformed)?;
    let formats = ClusterFormats::at(FormatLevel::V1);
    Ok(Components { formats, registry, layout, previous_layout, access, tables, settings: ClusterSettings::default() })
}

fn decode_sections(bytes: &[u8]) -> Result<Components<'_>, MetadataError> {
    let sections: Vec<(u8, &[u8])> = decode_all(bytes)?;
    if !sections.is_sorted_by(|one, next| one.0 < next.0) {
        return Err(MetadataError::Malformed);
    }
    let mut sections = BTreeMap::from_iter(sections);
    let quotas: Quotas = sections.remove(&tag::QUOTAS).map(decode_all).transpose()?.unwrap_or_default();
    let settings = sections.remove(&tag::SETTINGS).map(decode_all).transpose()?.unwrap_or_default();
    let mut take = |tag| sections.remove(&tag).ok_or(MetadataError::Malformed);
    let mut components = Components {
        formats: decode_all(take(tag::FORMATS)?)?,
        registry: take(tag::REGISTRY)?,
        layout: take(tag::LAYOUT)?,
        previous_layout: take(tag::PREVIOUS_LAYOUT).ok(),
        access: decode_all::<AccessPolicy>(take(tag::ACCESS)?)?.with_quotas(quotas),
        tables: take(tag::TABLES)?,
        settings,
    };
    if let Some(section) = sections.remove(&tag::REVOKED_CERTIFICATES) {
        components.access.certificates = decode_all(section)?;
    }
    sections.into_keys().next().map_or(Ok(components), |unknown| Err(MetadataError::Section(unknown)))
}

fn decode_all<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, MetadataError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(MetadataError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::initial;
    use super::*;

    #[test]
    fn record_for_release_0_3_names_no_level_that_it_cannot_decode() {
        let enabled = initial().with_formats(ClusterFormats::at(FormatLevel::V3));
        assert_eq!(enabled.to_record()[..6], [SECTIONS_FORMAT, 5, tag::FORMATS, 2, 3, 3]);
        assert_eq!(enabled.to_record_at(FormatLevel::V2), initial().to_record());
    }

    #[test]
    fn revoked_certificates_are_a_section() {
        let before = initial();
        let after = before.clone().with_access(AccessPolicy::certificate_revocation("a".to_owned(), 5.into()));
        assert!(after.to_record().ends_with(&[7, 4, 1, 1, b'a', 5]));
        assert_eq!(ClusterMetadata::from_record(&after.to_record()).as_ref(), Ok(&after));
        assert_ne!(after.digests(), before.digests());
    }

    #[test]
    fn quotas_have_a_section() {
        let plain = initial();
        let quotas = Quotas::default().change(&"table:a".parse().unwrap(), Some(9), crate::types::WallTime::default());
        let limited = plain.clone().with_access(AccessPolicy::default().with_quotas(quotas));
        assert!(limited.to_record().ends_with(b"\x08\x0c\x01\x07table:a\x01\x01\x09"));
        assert_eq!(ClusterMetadata::from_record(&limited.to_record()).as_ref(), Ok(&limited));
        assert_ne!(limited.digests(), plain.digests());
    }

    #[test]
    fn settings_have_a_section() {
        let plain = initial();
        let values = [(crate::settings::Setting::WriteQuorum, 3)].into();
        let set =
            plain.clone().with_settings(plain.settings().change(&values, crate::types::WallTime::default()).unwrap());
        assert!(set.to_record().ends_with(&[9, 4, 1, 1, 1, 3]));
        assert_eq!(ClusterMetadata::from_record(&set.to_record()).as_ref(), Ok(&set));
        assert_ne!(set.digests(), plain.digests());
        assert_eq!(plain.join(set.clone()), set);
    }

    #[test]
    fn unknown_or_repeated_section_is_rejected() {
        for (tag, error) in [(200, MetadataError::Section(200)), (tag::TABLES, MetadataError::Malformed)] {
            let mut record = initial().to_record_at(FormatLevel::V2);
            record[1] += 1;
            record.extend([tag, 1, 0]);
            assert_eq!(ClusterMetadata::from_record(&record), Err(error));
        }
    }
}
