//! The forms in which the JSON lines of an import arrive: compressed or not, and as Unix or Windows writes text.
//!
//! A format is recognized by the first bytes, because a pipe has no name and a file may have a wrong one.

use std::io::{self, BufRead, BufReader, Read};

use anyhow::bail;
use bytes::buf::Writer;
use bytes::{BufMut as _, BytesMut};
use quorate_pki::text;
use zstd::stream::{raw, zio};

/// The compression of an input. A file can have several gzip members or zstd frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    /// Recognizes the compression of the input that begins with `start`. Fails if it cannot be read.
    pub(super) fn detect(start: &[u8]) -> anyhow::Result<Self> {
        let unsupported = match start {
            [0x1f, 0x8b, ..] => return Ok(Self::Gzip),
            // `pzstd` starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => return Ok(Self::Zstd),
            [b'B', b'Z', b'h', ..] => "bzip2",
            [0xfd, b'7', b'z', b'X', b'Z', ..] => "xz",
            [0x04, 0x22, 0x4d, 0x18, ..] => "lz4",
            [b'P', b'K', 3, 4, ..] => "zip",
            _ => return Ok(Self::None),
        };
        bail!("the input is compressed with {unsupported}, which is not supported; decompress it, or use gzip or zstd")
    }
}

/// Fails if the first line of an uncompressed input has a zero byte, which JSON in UTF-8 never has.
pub(super) fn require_text(start: &[u8]) -> anyhow::Result<()> {
    if start.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte == 0) {
        bail!("the input is UTF-16, or a binary file such as a tar archive; convert it to UTF-8, or extract it");
    }
    Ok(())
}

/// Removes a byte order mark and the carriage return of a Windows line end. Any line can have the mark, because files
/// are concatenated. Invalid text stays, so that the parser of the line reports it.
pub(super) fn normalize_line(line: &mut Vec<u8>) {
    if let Ok(text) = text::decode(line)
        && text.len() != line.len()
    {
        *line = text.into_owned().into_bytes();
    }
    if line.ends_with(b"\r\n") {
        line.remove(line.len() - 2);
    }
}

/// Returns a reader of the decompressed text of `input`.
pub(super) fn decompress<'a>(input: impl Read + 'a) -> anyhow::Result<impl BufRead + 'a> {
    let mut input = BufReader::new(input);
    let decoder: Box<dyn Read> = match Compression::detect(input.fill_buf()?)? {
        Compression::None => Box::new(input),
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        Compression::Zstd => Box::new(zstd::Decoder::with_buffer(input)?),
    };
    Ok(BufReader::new(decoder))
}

/// A decompressor for input that arrives in pieces. It appends to a buffer, which its owner drains.
pub(super) enum Decompressor {
    None(BytesMut),
    Gzip(Box<flate2::write::MultiGzDecoder<Writer<BytesMut>>>),
    Zstd(zio::Writer<Writer<BytesMut>, raw::Decoder<'static>>),
}

impl Decompressor {
    pub(super) fn new(compression: Compression) -> io::Result<Self> {
        let text = BytesMut::new();
        Ok(match compression {
            Compression::None => Self::None(text),
            Compression::Gzip => Self::Gzip(Box::new(flate2::write::MultiGzDecoder::new(text.writer()))),
            Compression::Zstd => Self::Zstd(zio::Writer::new(text.writer(), raw::Decoder::new()?)),
        })
    }

    /// Returns the buffer with the decompressed text.
    pub(super) fn text(&mut self) -> &mut BytesMut {
        match self {
            Self::None(text) => text,
            Self::Gzip(decoder) => decoder.get_mut().get_mut(),
            Self::Zstd(decoder) => decoder.writer_mut().get_mut(),
        }
    }

    /// Consumes the start of `input`, and returns its length. Compressed input yields at most one block of text.
    pub(super) fn write(&mut self, input: &[u8]) -> io::Result<usize> {
        match self {
            Self::None(text) => io::Write::write(&mut text.writer(), input),
            Self::Gzip(decoder) => io::Write::write(decoder, input),
            Self::Zstd(decoder) => io::Write::write(decoder, input),
        }
    }

    /// Appends the rest of the text. Fails if the input was truncated.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::None(_) => Ok(()),
            Self::Gzip(decoder) => decoder.try_finish(),
            Self::Zstd(decoder) => decoder.finish(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Compresses each half of `text` separately, and concatenates the results.
    pub(crate) fn compress(text: &[u8], compression: Compression) -> Vec<u8> {
        let member = |part: &[u8]| match compression {
            Compression::None => part.to_vec(),
            Compression::Gzip => {
                let mut member = Vec::new();
                flate2::read::GzEncoder::new(part, flate2::Compression::fast()).read_to_end(&mut member).unwrap();
                member
            }
            Compression::Zstd => zstd::encode_all(part, 1).unwrap(),
        };
        text.chunks(text.len().div_ceil(2)).flat_map(member).collect()
    }

    /// Returns the text, and the most that one write has added to it.
    fn push(mut input: &[u8]) -> io::Result<(Vec<u8>, usize)> {
        let mut decompressor = Decompressor::new(Compression::detect(input).unwrap())?;
        let mut step_max = 0;
        while !input.is_empty() {
            let before = decompressor.text().len();
            input = &input[decompressor.write(input)?..];
            step_max = step_max.max(decompressor.text().len() - before);
        }
        decompressor.finish()?;
        Ok((decompressor.text().to_vec(), step_max))
    }

    #[test]
    fn all_members_are_decompressed_in_small_steps_and_truncation_fails() {
        let text = b"{}\n".repeat(1 << 20);
        for compression in [Compression::Gzip, Compression::Zstd] {
            let input = compress(&text, compression);
            let (pushed, step_max) = push(&input).unwrap();
            assert!(pushed == text && step_max <= 256 << 10, "{compression:?}: {step_max}");
            push(&input[..input.len() - 1]).unwrap_err();
            let mut pulled = Vec::new();
            decompress(&input[..]).unwrap().read_to_end(&mut pulled).unwrap();
            assert!(pulled == text, "{compression:?}");
            decompress(&input[..input.len() - 1]).unwrap().read_to_end(&mut pulled).unwrap_err();
        }
    }
}
