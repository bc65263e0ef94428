//! The encoding of the cluster metadata, on disk and on the wire: a format byte, followed by tagged sections.
//!
//! A new kind of metadata is a new section, which is omitted until its format level is enabled. A grant names its kind
//! of resource in text, so a new kind needs no new section. An unknown section is an error: a member that skipped it
//! would neither obey it nor pass it on.

use super::ClusterMetadata;
use crate::access::AccessPolicy;
use crate::ring::{Layout, LayoutError, MemberRegistry, RegistryError, Tables, TablesError};
use crate::wire::sections::{MalformedSections, SectionReader, SectionWriter};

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

impl From<MalformedSections> for MetadataError {
    fn from(_: MalformedSections) -> Self {
        Self::Malformed
    }
}

/// The format version, stored in the first byte of the record.
const FORMAT: u8 = 4;

/// The tags of the sections. A tag is never reused.
mod tag {
    pub(super) const FORMATS: u8 = 1;
    pub(super) const REGISTRY: u8 = 2;
    pub(super) const LAYOUT: u8 = 3;
    pub(super) const PREVIOUS_LAYOUT: u8 = 4;
    pub(super) const ACCESS: u8 = 5;
    pub(super) const TABLES: u8 = 6;
    pub(super) const QUOTAS: u8 = 7;
    pub(super) const SETTINGS: u8 = 8;
}

impl ClusterMetadata {
    /// Encodes the metadata for the disk or for another member.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        let mut sections = SectionWriter::default();
        sections.put(tag::FORMATS, &self.formats);
        sections.put_record(tag::REGISTRY, self.registry.to_record());
        sections.put_record(tag::LAYOUT, self.layout.to_record());
        if let Some(previous) = &self.previous_layout {
            sections.put_record(tag::PREVIOUS_LAYOUT, previous.to_record());
        }
        sections.put(tag::ACCESS, &self.access);
        sections.put_record(tag::TABLES, self.tables.to_record().into());
        sections.put(tag::QUOTAS, self.access.quotas());
        sections.put(tag::SETTINGS, &self.settings);
        [&[FORMAT], &sections.finish()[..]].concat()
    }

    /// Decodes and validates the result of [`Self::to_record`].
    pub fn from_record(record: &[u8]) -> Result<Self, MetadataError> {
        let mut sections = match record {
            [FORMAT, rest @ ..] => SectionReader::new(rest)?,
            [other, ..] => return Err(MetadataError::Format(*other)),
            [] => return Err(MetadataError::Malformed),
        };
        let formats = sections.required(tag::FORMATS)?;
        let registry = MemberRegistry::from_record(sections.record(tag::REGISTRY).ok_or(MalformedSections)?)?;
        let layout = Layout::from_record(sections.record(tag::LAYOUT).ok_or(MalformedSections)?)?;
        let previous_layout = sections.record(tag::PREVIOUS_LAYOUT).map(Layout::from_record).transpose()?;
        let access = sections.required::<AccessPolicy>(tag::ACCESS)?.with_quotas(sections.required(tag::QUOTAS)?);
        let tables = Tables::from_record(sections.record(tag::TABLES).ok_or(MalformedSections)?)?;
        let settings = sections.required(tag::SETTINGS)?;
        if let Some(unknown) = sections.first_unread() {
            return Err(MetadataError::Section(unknown));
        }
        if previous_layout.as_ref().is_some_and(|previous| !layout.is_child_of(previous.id())) {
            return Err(MetadataError::Malformed);
        }
        Ok(Self { previous_layout, tables, access, formats, settings, ..Self::new(registry, layout)? })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::initial;
    use super::*;
    use crate::access::Quotas;

    #[test]
    fn revoked_certificates_are_encoded_and_change_the_digest() {
        let before = initial();
        let after = before.clone().with_access(AccessPolicy::certificate_revocation("a".to_owned(), 5.into()));
        assert_eq!(ClusterMetadata::from_record(&after.to_record()).as_ref(), Ok(&after));
        assert_ne!(after.digests(), before.digests());
    }

    #[test]
    fn quotas_have_a_section() {
        let plain = initial();
        let quotas = Quotas::default().change(&"table:a".parse().unwrap(), Some(9), crate::types::WallTime::default());
        let limited = plain.clone().with_access(AccessPolicy::default().with_quotas(quotas));
        assert!(limited.to_record().ends_with(b"\x07\x0c\x01\x07table:a\x01\x01\x09\x08\x01\x00"));
        assert_eq!(ClusterMetadata::from_record(&limited.to_record()).as_ref(), Ok(&limited));
        assert_ne!(limited.digests(), plain.digests());
    }

    #[test]
    fn settings_have_a_section() {
        let plain = initial();
        let values = [(crate::settings::Setting::WriteQuorum, 3)].into();
        let set =
            plain.clone().with_settings(plain.settings().change(&values, crate::types::WallTime::default()).unwrap());
        assert!(set.to_record().ends_with(&[8, 4, 1, 1, 1, 3]));
        assert_eq!(ClusterMetadata::from_record(&set.to_record()).as_ref(), Ok(&set));
        assert_ne!(set.digests(), plain.digests());
        assert_eq!(plain.join(set.clone()), set);
    }

    #[test]
    fn unknown_or_repeated_section_is_rejected() {
        for (tag, error) in [(200, MetadataError::Section(200)), (tag::SETTINGS, MetadataError::Malformed)] {
            let mut record = initial().to_record();
            record[1] += 1;
            record.extend([tag, 1, 0]);
            assert_eq!(ClusterMetadata::from_record(&record), Err(error));
        }
    }
}
