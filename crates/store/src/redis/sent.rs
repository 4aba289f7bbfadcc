//! A batch of requests sent to `take.lua`, as the daemon keeps it: first to decode its answer, then to resend
//! it after a failover.

use super::wire::{BatchLayout, decode_take};
use crate::resend::retry_valid_for;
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

/// A call with its answer, serialized and compressed. The requests of one call are much alike, so compression
/// saves two thirds of the memory.
#[derive(Clone)]
pub(super) struct PackedTakes {
    compressed: Arc<[u8]>,
    serialized_len: usize,
}

/// A call's requests with their decoded answers.
pub(super) struct UnpackedTakes {
    pub(super) sent: SentTakes,
    taken: Vec<Taken>,
}

impl UnpackedTakes {
    /// Each request with its answer.
    pub(super) fn requests(&self) -> impl Iterator<Item = (&Take, &Taken)> {
        self.sent.takes.iter().zip(&self.taken)
    }

    /// The store time until which this call may be resent with all of the callers' retries in it. The call
    /// first ran `at` this time. `None` if it has no retries.
    pub(super) fn retries_until(&self, at: Micros) -> Option<Micros> {
        let lasts = self.requests().filter_map(|(take, taken)| retry_valid_for(take, taken));
        lasts.min().map(|lasts| at + lasts - Micros(1))
    }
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

    pub(super) fn unpack(&self) -> Option<UnpackedTakes> {
        let bytes = lz4_flex::block::decompress(&self.compressed, self.serialized_len).ok()?;
        let (sent, answer): (SentTakes, _) = postcard::take_from_bytes(&bytes).ok()?;
        let taken = decode_take(Bytes::copy_from_slice(answer), &sent.layout).ok()?;
        Some(UnpackedTakes { sent, taken })
    }
}
