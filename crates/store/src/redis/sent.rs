//! A call of `take.lua`, as the daemon keeps it for its answer and then for sending it again.

use super::wire::BatchLayout;
use crate::Take;
use bytes::Bytes;
use postcard::ser_flavors::Flavor;
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Few requests take more when packed.
const REQUEST_BYTES: usize = 320;

/// The requests of one call, as they were sent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SentTakes {
    pub(super) takes: Vec<Take>,
    pub(super) layout: BatchLayout,
    /// How far Redis' clock was ahead of the daemon's.
    pub(super) clock_offset: Micros,
}

/// A call with its answer. The requests themselves would take three times the memory, in small pieces that
/// have left the processor's cache by the time they are freed.
#[derive(Clone)]
pub(super) struct PackedTakes(Arc<[u8]>);

impl PackedTakes {
    pub(super) fn new(sent: &SentTakes, answer: &[u8]) -> Self {
        let room = Packer(Vec::with_capacity(sent.takes.len() * REQUEST_BYTES + answer.len()));
        // Serializing to memory cannot fail.
        let mut bytes = postcard::serialize_with_flavor(sent, room).unwrap_or_default();
        bytes.extend_from_slice(answer);
        Self(bytes.into())
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(super) fn unpack(&self) -> Option<(SentTakes, Bytes)> {
        let (sent, answer) = postcard::take_from_bytes(&self.0).ok()?;
        Some((sent, Bytes::copy_from_slice(answer)))
    }
}

/// Collects postcard's output. Most numbers of a request take one byte, which is not worth a `memcpy`.
struct Packer(Vec<u8>);

impl Flavor for Packer {
    type Output = Vec<u8>;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}
