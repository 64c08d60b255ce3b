//! Version 1 of Blob Storage's structured body, which carries CRC-64 checksums between the segments of its content.
//!
//! | Part | Fields, little-endian |
//! |---|---|
//! | Header | version (1 byte), length of the whole body (8), flags (2), number of segments (2) |
//! | Each segment | its number from 1 (2), length (8), content, CRC-64 of that content (8) |
//! | Trailer | CRC-64 of all content (8) |

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use futures::{Stream, StreamExt, TryStreamExt, stream};

use super::errors::StorageError;

const VERSION: u8 = 1;
/// The flag for checksums.
const HAS_CRC64: u16 = 1;
const HEADER_BYTES: usize = 13;
const SEGMENT_HEADER_BYTES: usize = 10;
const CRC_BYTES: usize = 8;

/// A new digest of Blob Storage's CRC-64.
pub(super) fn crc64() -> Digest {
    Digest::new(CrcAlgorithm::Crc64Nvme)
}

pub(super) fn mismatch() -> StorageError {
    StorageError::bad("Crc64Mismatch", "the body doesn't match its CRC-64 checksum")
}

fn malformed(cause: &str) -> StorageError {
    StorageError::bad("InvalidInput", format!("the structured body {cause}"))
}

/// The part that a [`Decoder`] reads next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Header,
    SegmentHeader,
    /// The remaining bytes of a segment.
    Content(u64),
    SegmentCrc,
    Trailer,
    End,
}

/// Takes the content out of a body that arrives in pieces of any size.
pub(super) struct Decoder {
    part: Part,
    /// The bytes so far of a part that isn't content.
    fields: BytesMut,
    content_length: u64,
    /// The content that no segment has announced yet.
    unannounced: u64,
    segments: u16,
    segment: u16,
    segment_crc: Digest,
    total_crc: Digest,
}

impl Decoder {
    /// A decoder for a body with this much content.
    pub(super) fn new(content_length: u64) -> Decoder {
        Decoder {
            part: Part::Header,
            fields: BytesMut::new(),
            content_length,
            unannounced: content_length,
            segments: 0,
            segment: 0,
            segment_crc: crc64(),
            total_crc: crc64(),
        }
    }

    pub(super) fn content_length(&self) -> u64 {
        self.content_length
    }

    /// Returns the content in the next bytes. It isn't verified before [`Decoder::finish`] has succeeded.
    pub(super) fn push(&mut self, mut bytes: Bytes) -> Result<Vec<Bytes>, StorageError> {
        let mut content = Vec::new();
        while !bytes.is_empty() {
            let size = match self.part {
                Part::Header => HEADER_BYTES,
                Part::SegmentHeader => SEGMENT_HEADER_BYTES,
                Part::SegmentCrc | Part::Trailer => CRC_BYTES,
                Part::End => return Err(malformed("has bytes after its end")),
                Part::Content(left) => {
                    let piece = bytes.split_to(left.min(bytes.len() as u64) as usize);
                    self.segment_crc.update(&piece);
                    self.total_crc.update(&piece);
                    self.part = content_or_crc(left - piece.len() as u64);
                    content.push(piece);
                    continue;
                }
            };
            let taken = bytes.split_to((size - self.fields.len()).min(bytes.len()));
            self.fields.extend_from_slice(&taken);
            if self.fields.len() == size {
                self.part = self.read_fields()?;
            }
        }
        Ok(content)
    }

    /// Checks the complete fields of the current part, and returns the next part.
    fn read_fields(&mut self) -> Result<Part, StorageError> {
        let mut fields = self.fields.split();
        if self.part == Part::Header {
            let (version, length, flags) = (fields.get_u8(), fields.get_u64_le(), fields.get_u16_le());
            self.segments = fields.get_u16_le();
            if version != VERSION || flags != HAS_CRC64 || self.segments == 0 {
                return Err(malformed("must have version 1, CRC-64 checksums and a segment"));
            }
            if length.checked_sub(framing_bytes(self.segments)) != Some(self.content_length) {
                return Err(malformed("doesn't have the length that its request states"));
            }
            return Ok(Part::SegmentHeader);
        }
        if self.part == Part::SegmentHeader {
            self.segment += 1;
            let (number, length) = (fields.get_u16_le(), fields.get_u64_le());
            if number != self.segment || length > self.unannounced {
                return Err(malformed("has a segment with a wrong number or length"));
            }
            self.unannounced -= length;
            self.segment_crc = crc64();
            return Ok(content_or_crc(length));
        }
        let (digest, next) = match self.part {
            Part::SegmentCrc if self.segment < self.segments => (&self.segment_crc, Part::SegmentHeader),
            Part::SegmentCrc => (&self.segment_crc, Part::Trailer),
            _ => (&self.total_crc, Part::End),
        };
        if fields.get_u64_le() == digest.finalize() { Ok(next) } else { Err(mismatch()) }
    }

    /// Fails unless the body was complete.
    pub(super) fn finish(&self) -> Result<(), StorageError> {
        if self.part == Part::End && self.unannounced == 0 { Ok(()) } else { Err(malformed("is incomplete")) }
    }
}

fn content_or_crc(left: u64) -> Part {
    if left == 0 { Part::SegmentCrc } else { Part::Content(left) }
}

fn framing_bytes(segments: u16) -> u64 {
    (HEADER_BYTES + usize::from(segments) * (SEGMENT_HEADER_BYTES + CRC_BYTES) + CRC_BYTES) as u64
}

/// The bytes that [`encode`] makes of this much content.
pub(super) fn framed_length(content_length: u64) -> u64 {
    content_length + framing_bytes(1)
}

/// Frames `length` bytes of content as one segment.
pub(super) fn encode(
    content: impl Stream<Item = io::Result<Bytes>> + Unpin,
    length: u64,
) -> impl Stream<Item = io::Result<Bytes>> {
    let mut head = BytesMut::new();
    head.put_u8(VERSION);
    head.put_u64_le(framed_length(length));
    // The flags, the number of segments, and the number of the first segment.
    for field in [HAS_CRC64, 1, 1] {
        head.put_u16_le(field);
    }
    head.put_u64_le(length);
    let rest = stream::try_unfold(Some((content, crc64())), |state| async move {
        let Some((mut content, mut digest)) = state else { return Ok::<_, io::Error>(None) };
        Ok(Some(match content.try_next().await? {
            Some(piece) => {
                digest.update(&piece);
                (piece, Some((content, digest)))
            }
            None => (Bytes::from(digest.finalize().to_le_bytes().repeat(2)), None),
        }))
    });
    stream::iter([Ok(head.freeze())]).chain(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The content `12345` and `6789` in two segments.
    fn body() -> Vec<u8> {
        let mut body = vec![1, 66, 0, 0, 0, 0, 0, 0, 0, 1, 0, 2, 0];
        for (number, content) in [(1, &b"12345"[..]), (2, b"6789")] {
            body.put_u16_le(number);
            body.put_u64_le(content.len() as u64);
            body.put_slice(content);
            body.put_u64_le(crc_fast::checksum(CrcAlgorithm::Crc64Nvme, content));
        }
        // The published check value of this CRC.
        body.put_u64_le(0xae8b_1486_0a79_9888);
        body
    }

    fn decode(body: &[u8], piece_bytes: usize) -> Result<Vec<u8>, StorageError> {
        let (mut decoder, mut content) = (Decoder::new(9), Vec::new());
        for piece in body.chunks(piece_bytes) {
            content.extend(decoder.push(Bytes::copy_from_slice(piece))?.concat());
        }
        decoder.finish().map(|()| content)
    }

    #[test]
    fn pieces_can_have_any_size() {
        for piece_bytes in 1..=body().len() {
            assert_eq!(decode(&body(), piece_bytes).unwrap(), b"123456789", "{piece_bytes}");
        }
    }

    #[test]
    fn every_changed_missing_or_extra_byte_is_noticed() {
        for at in 0..body().len() {
            let mut changed = body();
            changed[at] ^= 1;
            assert!(decode(&changed, 7).is_err() && decode(&body()[..at], 7).is_err(), "{at}");
        }
        assert!(decode(&[body(), vec![0]].concat(), 7).is_err());
    }

    #[tokio::test]
    async fn an_encoded_body_can_be_decoded() {
        let content = stream::iter(["1234", "56789"].map(|piece| Ok(Bytes::from(piece))));
        let body = encode(content, 9).try_collect::<Vec<_>>().await.unwrap().concat();
        assert_eq!(body.len() as u64, framed_length(9));
        assert_eq!(decode(&body, 100).unwrap(), b"123456789");
    }
}
