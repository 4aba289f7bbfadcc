//! The size limit of a request body, and a process-wide memory budget for partially received bodies.
//!
//! Nearly all bodies arrive in one frame. The others are buffered until they are complete or the request
//! times out. Without a budget, many connections with many streams each could exhaust the machine's memory.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The largest gRPC message, in bytes. Envoy takes 60 KiB of headers, and may copy them into many
/// descriptors.
pub const MESSAGE_MAX: usize = 1024 * 1024;

/// The largest body of an HTTP request, in bytes.
pub const BODY_MAX: usize = 64 * 1024;

/// The largest body of an HTTP batch request, which holds many calls, in bytes.
pub const BATCH_BODY_MAX: usize = 1024 * 1024;

/// The most memory that all partially received bodies may take together.
pub const PARTIAL_BODIES_MAX_BYTES: usize = 32 * 1024 * 1024;

static PARTIAL_BODIES: BodyBudget = BodyBudget::new(PARTIAL_BODIES_MAX_BYTES);

/// The bytes of the memory budget that one request body has reserved. They are released on drop.
#[derive(Debug)]
pub struct BodyReservation {
    budget: &'static BodyBudget,
    bytes: usize,
}

impl BodyReservation {
    /// A reservation of zero bytes.
    #[must_use]
    pub const fn empty() -> Self {
        Self { budget: &PARTIAL_BODIES, bytes: 0 }
    }

    /// Reserves `bytes` more. Returns false if that would exceed the budget.
    #[must_use]
    pub fn grow(&mut self, bytes: usize) -> bool {
        let fits = self.budget.take(bytes);
        if fits {
            self.bytes = self.bytes.saturating_add(bytes);
        }
        fits
    }
}

impl Drop for BodyReservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct BodyBudget {
    max: usize,
    used: AtomicUsize,
}

impl BodyBudget {
    const fn new(max: usize) -> Self {
        Self { max, used: AtomicUsize::new(0) }
    }

    fn take(&self, bytes: usize) -> bool {
        let more = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= self.max);
        self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_reservation_frees_its_bytes() {
        static SMALL: BodyBudget = BodyBudget::new(100);
        let reservation = || BodyReservation { budget: &SMALL, bytes: 0 };
        let (mut one, mut other) = (reservation(), reservation());
        assert!(one.grow(60) && !other.grow(41) && other.grow(40) && !one.grow(1));
        drop(other);
        assert!(one.grow(40) && !reservation().grow(1));
        drop(one);
        assert_eq!(SMALL.used.load(Ordering::Relaxed), 0);
    }
}
