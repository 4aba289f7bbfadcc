//! Framing for streams: each body follows its length, as four big-endian bytes.

use super::wire::{self, APPEND_BYTES_MAX, WireError};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use serde::Serialize;
use tokio_util::codec::{Decoder, Encoder, LengthDelimitedCodec};

const PREFIX_BYTES: u8 = 4;

/// Encodes `value` as one frame. The receiver enforces the size limit.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, WireError> {
    let body = wire::encode(value)?;
    let mut codec = LengthDelimitedCodec::builder().max_frame_length(usize::MAX).new_codec();
    let mut frame = BytesMut::new();
    codec.encode(&*body, &mut frame).map_err(|_| WireError::TooLarge(body.len(), APPEND_BYTES_MAX))?;
    Ok(frame.freeze())
}

/// Splits a byte stream into frames.
pub(crate) struct Frames<S> {
    bytes: S,
    codec: LengthDelimitedCodec,
    buffer: BytesMut,
}

impl<S, E> Frames<S>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
    E: std::fmt::Display,
{
    /// Accepts frames whose body has at most `max` bytes.
    pub fn new(bytes: S, max: usize) -> Self {
        // Leave the prefix in the buffer, so that a stream that ends right after one counts as truncated.
        let codec = LengthDelimitedCodec::builder()
            .max_frame_length(max)
            .num_skip(0)
            .length_adjustment(PREFIX_BYTES.into())
            .new_codec();
        Self { bytes, codec, buffer: BytesMut::new() }
    }

    /// The next frame's body; `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Result<Bytes, WireError>> {
        loop {
            match self.codec.decode(&mut self.buffer) {
                Ok(Some(frame)) => return Some(Ok(frame.freeze().slice(usize::from(PREFIX_BYTES)..))),
                Ok(None) => (),
                Err(_) => return Some(Err(self.too_large())),
            }
            match self.bytes.next().await {
                Some(Ok(bytes)) => self.buffer.put(bytes),
                Some(Err(e)) => return Some(Err(WireError::Broken(e.to_string()))),
                None if self.buffer.is_empty() => return None,
                None => return Some(Err(WireError::Short)),
            }
        }
    }

    /// Returns what follows the frames read so far: the buffered bytes and the remaining stream.
    pub fn into_rest(self) -> (Bytes, S) {
        (self.buffer.freeze(), self.bytes)
    }

    /// The error for an oversized frame, which is the only way that the codec fails.
    fn too_large(&self) -> WireError {
        let length = self.buffer.first_chunk().copied().map_or(u32::MAX, u32::from_be_bytes);
        WireError::TooLarge(usize::try_from(length).unwrap_or(usize::MAX), self.codec.max_frame_length())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::decode;

    fn frames(chunks: &[&[u8]], max: usize) -> Frames<impl Stream<Item = Result<Bytes, String>> + Unpin> {
        let chunks: Vec<_> = chunks.iter().map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        Frames::new(futures::stream::iter(chunks), max)
    }

    #[tokio::test]
    async fn frames_decode_at_any_chunk_size() {
        let bytes = [encode(&"one").unwrap(), encode(&"three").unwrap()].concat();
        for size in 1..bytes.len() {
            let chunks: Vec<_> = bytes.chunks(size).collect();
            let mut frames = frames(&chunks, 100);
            for expected in ["one", "three"] {
                let body = frames.next().await.unwrap().unwrap();
                assert_eq!(decode::<String>(&body).unwrap(), expected);
            }
            assert!(frames.next().await.is_none());
        }
    }

    #[test]
    fn a_frame_is_a_big_endian_length_and_a_body() {
        assert_eq!(*encode(&"ab").unwrap(), [0, 0, 0, 4, 1, 2, b'a', b'b']);
    }

    #[tokio::test]
    async fn oversized_and_truncated_frames_are_rejected() {
        let long = encode(&"a very long string").unwrap();
        assert!(matches!(frames(&[&long], 5).next().await, Some(Err(WireError::TooLarge(20, 5)))));
        assert!(matches!(frames(&[&long], 19).next().await, Some(Err(WireError::TooLarge(20, 19)))));
        assert!(matches!(frames(&[&long], 20).next().await, Some(Ok(_))), "the limit excludes the prefix");
        for end in 1..long.len() {
            assert!(matches!(frames(&[&long[..end]], 99).next().await, Some(Err(WireError::Short))));
        }
    }
}
