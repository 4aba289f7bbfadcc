//! The search for stored quota buckets that are in debt under their current reserve.

use crate::quota::amount::{Rate, Tokens};
use crate::quota::bucket::{BucketId, ReserveShape, StoredLevel};
use std::collections::BTreeMap;

/// What a search looks for.
#[derive(Clone, Debug)]
pub struct DebtSearch {
    /// By the label in a shape's rate: its index and capacity.
    shapes: BTreeMap<Rate, (usize, Tokens)>,
    /// The search ends once it has found this many debts.
    pub found_max: usize,
}

/// A bucket that a search has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FoundDebt {
    pub bucket: BucketId,
    /// The index of its shape in the search.
    pub shape: usize,
    /// Its level under that shape, which is negative.
    pub level: Tokens,
}

impl DebtSearch {
    /// Looks for the buckets of these [labelled](ReserveShape::labelled) shapes.
    pub fn new(shapes: impl IntoIterator<Item = ReserveShape>, found_max: usize) -> Self {
        let entries = shapes.into_iter().enumerate().map(|(index, shape)| (shape.rate, (index, shape.cap)));
        Self { shapes: entries.collect(), found_max }
    }

    /// The bucket's debt, if the search looks for its label and it has one.
    #[must_use]
    pub fn check(&self, bucket: BucketId, stored: StoredLevel) -> Option<FoundDebt> {
        let &(shape, cap) = self.shapes.get(&stored.shape.rate)?;
        let level = stored.under(cap);
        (level < Tokens::ZERO).then_some(FoundDebt { bucket, shape, level })
    }
}
