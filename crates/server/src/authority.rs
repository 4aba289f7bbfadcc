//! Lets gRPC callers send any text as `:authority`, by overwriting ("masking") that HTTP/2 header as it
//! arrives.
//!
//! By default Envoy sends its cluster's name, which under Istio is `outbound|8081||…`. Other gRPC servers
//! accept that, but `h2` resets every call whose authority is not valid in a URI. No gRPC service here reads
//! the authority, so each HPACK literal of it is overwritten before `h2` sees it.
//!
//! The placeholder has the same length on the wire and when decoded. Frames therefore keep their sizes, and
//! both ends evict the same entries from HPACK's dynamic table. Whatever is malformed is left to `h2`.

mod hpack;
#[cfg(test)]
mod tests;

use smallvec::SmallVec;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const PRIORITY_BYTES: usize = 5;

// Frame types and flags: RFC 9113, section 6.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// A header block with more bytes or frames than these limits is passed on unmasked. The byte limit is twice
/// the largest request head.
const BLOCK_BYTES_MAX: usize = 32 * 1024;
const BLOCK_FRAMES_MAX: usize = 16;

/// Overwrites each `:authority` header in the incoming bytes of one HTTP/2 connection.
#[derive(Debug)]
pub(crate) struct AuthorityMask {
    /// How many incoming bytes to pass unexamined before the next frame begins.
    skip: usize,
    /// Bytes that were read from the socket but not yet passed on. Empty unless a read has ended within a
    /// header block or a frame header.
    held: Vec<u8>,
    /// How many of the `held` bytes have been scanned, and may be passed on.
    scanned: usize,
}

impl AuthorityMask {
    pub(crate) fn new() -> Self {
        Self { skip: PREFACE_BYTES, held: Vec::new(), scanned: 0 }
    }

    /// Reads from `stream` like [`AsyncRead::poll_read`]. Complete frames are scanned in place.
    pub(crate) fn poll_read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = to.filled().len();
        while self.scanned == 0 && to.remaining() > 0 {
            ready!(Pin::new(&mut *stream).poll_read(cx, to))?;
            let fresh = &mut to.filled_mut()[start..];
            if fresh.is_empty() {
                self.scanned = self.held.len();
                break;
            }
            let passed = if self.held.is_empty() { scan(fresh, &mut self.skip) } else { 0 };
            self.held.extend_from_slice(&fresh[passed..]);
            to.set_filled(start + passed);
            if passed > 0 {
                return Poll::Ready(Ok(()));
            }
            self.scanned = scan(&mut self.held, &mut self.skip);
        }
        let count = self.scanned.min(to.remaining());
        to.put_slice(self.held.drain(..count).as_slice());
        self.scanned -= count;
        Poll::Ready(Ok(()))
    }
}

/// Masks `:authority` in all complete header blocks in `bytes`, and returns how many bytes may be passed on.
/// `skip` carries the distance to the next frame from one call to the next.
fn scan(bytes: &mut [u8], skip: &mut usize) -> usize {
    let mut at = *skip;
    while let Some(length) = bytes.get_mut(at..).and_then(mask_frame) {
        at += length;
    }
    *skip = at.saturating_sub(bytes.len());
    at.min(bytes.len())
}

/// If the first frame in `bytes` begins a header block, masks the block's `:authority`. Returns that frame's
/// length, or `None` if more bytes are needed.
fn mask_frame(bytes: &mut [u8]) -> Option<usize> {
    let first = Frame::at(bytes, 0)?;
    let length = first.payload.end;
    let (mut frame, mut expected) = (first, HEADERS);
    let mut fragments = SmallVec::<[_; 1]>::new();
    while frame.kind == expected && frame.payload.end <= BLOCK_BYTES_MAX && fragments.len() < BLOCK_FRAMES_MAX
    {
        let Some(fragment) = frame.fragment(bytes.get(frame.payload.clone())?) else { break };
        fragments.push(fragment);
        if frame.flags & END_HEADERS != 0 {
            mask_block(bytes, &fragments);
            break;
        }
        (frame, expected) = (Frame::at(bytes, frame.payload.end)?, CONTINUATION);
    }
    Some(length)
}

/// Masks `:authority` in a header block that is spread over these ranges of `bytes`.
fn mask_block(bytes: &mut [u8], fragments: &[Range<usize>]) {
    if let [whole] = fragments {
        return hpack::mask_authority(&mut bytes[whole.clone()]);
    }
    let positions = || fragments.iter().cloned().flatten();
    let mut block: Vec<u8> = positions().map(|at| bytes[at]).collect();
    hpack::mask_authority(&mut block);
    positions().zip(block).for_each(|(at, byte)| bytes[at] = byte);
}

/// An HTTP/2 frame's type and flags, and the position of its payload in the buffer.
struct Frame {
    kind: u8,
    flags: u8,
    payload: Range<usize>,
}

impl Frame {
    fn at(bytes: &[u8], at: usize) -> Option<Self> {
        let &[high, middle, low, kind, flags, ..] = bytes.get(at..)?.first_chunk::<FRAME_HEAD_BYTES>()?;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let start = at + FRAME_HEAD_BYTES;
        Some(Self { kind, flags, payload: start..start + length })
    }

    /// The position of the frame's header block fragment: its payload without padding and priority fields.
    /// `None` if the payload is too short to hold those.
    fn fragment(&self, payload: &[u8]) -> Option<Range<usize>> {
        let has = |flag| self.kind == HEADERS && self.flags & flag != 0;
        let before = usize::from(has(PADDED)) + if has(PRIORITY) { PRIORITY_BYTES } else { 0 };
        let after = if has(PADDED) { usize::from(*payload.first()?) } else { 0 };
        (before + after <= payload.len()).then(|| self.payload.start + before..self.payload.end - after)
    }
}

/// For tests and fuzzing: passes the HTTP/2 preface and then `frames` through the mask, `step` bytes at a
/// time, and returns the masked bytes.
pub fn read_all(frames: &[u8], step: usize) -> Vec<u8> {
    let sent = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", frames].concat();
    let (mut stream, mut mask) = (&sent[..], AuthorityMask::new());
    let (mut buffer, mut received) = (vec![0; step], Vec::new());
    loop {
        let (mut cx, mut to) = (Context::from_waker(std::task::Waker::noop()), ReadBuf::new(&mut buffer));
        assert!(matches!(mask.poll_read(&mut stream, &mut cx, &mut to), Poll::Ready(Ok(()))));
        assert!(mask.held.len() <= BLOCK_BYTES_MAX + FRAME_HEAD_BYTES + step);
        if to.filled().is_empty() {
            assert_eq!(received.len(), sent.len());
            return received;
        }
        received.extend_from_slice(to.filled());
    }
}
