//! A call of `take.lua`, as the daemon keeps it for its answer and then for sending it again.

use super::wire::{BatchLayout, decode_take};
use crate::{Take, Taken};
use bytes::Bytes;
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The buffer space reserved for one serialized request. Few take more.
const REQUEST_BYTES: usize = 320;

/// The requests of one call, as they were sent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SentTakes {
    pub(super) takes: Vec<Take>,
    pub(super) layout: BatchLayout,
    /// How far Redis' clock was ahead of the daemon's.
    pub(super) clock_offset: Micros,
}

/// A call with its answer, serialized and compressed. The requests of one call are much alike, so that takes
/// a third of the memory.
#[derive(Clone)]
pub(super) struct PackedTakes {
    compressed: Arc<[u8]>,
    serialized_len: usize,
}

impl PackedTakes {
    pub(super) fn new(sent: &SentTakes, answer: &[u8]) -> Self {
        let room = Vec::with_capacity(sent.takes.len() * REQUEST_BYTES + answer.len());
        // Serializing to memory cannot fail.
        let mut bytes = postcard::to_extend(sent, room).unwrap_or_default();
        bytes.extend_from_slice(answer);
        Self { compressed: lz4_flex::block::compress(&bytes).into(), serialized_len: bytes.len() }
    }

    /// The call's size before compression, so that the number of calls that a daemon remembers is
    /// predictable.
    pub(super) fn bytes(&self) -> usize {
        self.serialized_len
    }

    pub(super) fn unpack(&self) -> Option<(SentTakes, Vec<Taken>)> {
        let bytes = lz4_flex::block::decompress(&self.compressed, self.serialized_len).ok()?;
        let (sent, answer): (SentTakes, _) = postcard::take_from_bytes(&bytes).ok()?;
        let taken = decode_take(Bytes::copy_from_slice(answer), &sent.layout).ok()?;
        Some((sent, taken))
    }
}
