//! A call of `take.lua`, as the daemon keeps it for its answer and then for sending it again.

use super::wire::BatchLayout;
use crate::Take;
use bytes::Bytes;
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
        let room = Vec::with_capacity(sent.takes.len() * REQUEST_BYTES + answer.len());
        // Serializing to memory cannot fail.
        let mut bytes = postcard::to_extend(sent, room).unwrap_or_default();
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
