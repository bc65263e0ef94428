//! How the records of objects lie in the values of items: a byte that names the format, then postcard.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The only format so far.
const FORMAT: u8 = 1;

/// What an item has is no record of this kind. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// Whose fault: nobody's; a newer program wrote it.
    #[error("the {what} is written in format {found}, which this program does not know: it is older than its writer")]
    UnsupportedFormat {
        /// Which record.
        what: &'static str,
        /// Its format.
        found: u8,
    },
    /// Whose fault: whoever wrote it. Its checksum is right, so it is no damage.
    #[error("the {what} makes no sense; something else than this program has written it")]
    Malformed {
        /// Which record.
        what: &'static str,
    },
}

/// A record as a value.
pub(super) fn encode(record: &impl Serialize) -> Bytes {
    let out = postcard::to_extend(record, vec![FORMAT]);
    out.expect("our own records have no type that postcard cannot write").into()
}

/// The record that a value is.
pub(super) fn decode<T: DeserializeOwned>(what: &'static str, value: &[u8]) -> Result<T, FormatError> {
    match value.split_first() {
        Some((&FORMAT, record)) => match postcard::take_from_bytes(record) {
            Ok((record, [])) => Ok(record),
            _ => Err(FormatError::Malformed { what }),
        },
        Some((&found, _)) => Err(FormatError::UnsupportedFormat { what, found }),
        None => Err(FormatError::Malformed { what }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_record_is_told_apart() {
        let value = encode(&(7_u64, "seven"));
        assert_eq!(decode::<(u64, String)>("pair", &value), Ok((7, "seven".to_owned())));
        for torn in [&value[..value.len() - 1], &[&value[..], &[0]].concat(), &[]] {
            assert_eq!(decode::<(u64, String)>("pair", torn), Err(FormatError::Malformed { what: "pair" }));
        }
        assert_eq!(decode::<u64>("number", &[9, 1]), Err(FormatError::UnsupportedFormat { what: "number", found: 9 }));
    }
}
