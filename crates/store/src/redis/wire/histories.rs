//! Encodes, for `tables.lua`, the past changes of the limits of a batch's token buckets.
//!
//! A bucket's *history* lists the rates and capacities that applied in turn, each as one *step*. With it, a
//! bucket that was idle through several changes refills correctly.

use super::encoding::{exact, put};
use bytes::BufMut;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{HistoryStep, ReserveHistory};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The length of each bucket's header: the time of its last change, and the offset and number of its steps.
const HEAD_BYTES: usize = 16;

/// The past limit changes of a batch's token buckets, by each bucket's index in the batch.
#[derive(Debug, Default)]
pub(super) struct BatchReserveHistories(BTreeMap<u16, ReserveHistory>);

impl BatchReserveHistories {
    /// Sets the past limit changes of the bucket with this `index` in the batch, unless they are set already.
    pub(super) fn add(&mut self, index: u16, history: &ReserveHistory) {
        self.0.entry(index).or_insert_with(|| history.clone());
    }

    pub(super) fn convert_times(&mut self, clock_offset: Micros) {
        self.0.values_mut().for_each(|history| *history = history.on_store_clock(clock_offset));
    }

    /// Encodes the limit changes as the script's argument, for a batch with this many `buckets`. `None` if
    /// there are none. Buckets of one policy share their steps.
    pub(super) fn into_arg(self, buckets: usize) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }
        let (mut arg, mut places) = (vec![0; buckets * HEAD_BYTES], BTreeMap::new());
        for (index, history) in &self.0 {
            let steps = history.steps();
            let place = *places.entry(Arc::as_ptr(steps).cast::<HistoryStep>()).or_insert_with(|| {
                let place = arg.len() + 1;
                steps.iter().for_each(|step| put_step(&mut arg, step));
                place
            });
            let mut head = Vec::with_capacity(HEAD_BYTES);
            put(&mut head, exact(history.changed_at().0));
            for number in [place, steps.len()] {
                head.put_u32_le(u32::try_from(number).ok()?);
            }
            arg.get_mut(usize::from(*index) * HEAD_BYTES..)?.get_mut(..HEAD_BYTES)?.copy_from_slice(&head);
        }
        Some(arg)
    }
}

fn put_step(to: &mut Vec<u8>, HistoryStep { lead, shape }: &HistoryStep) {
    let (rate, moves) = (shape.rate(), shape.moves);
    let numbers =
        [lead.0, rate.0, shape.cap.0, shape.overdraft.0, moves.count.into(), moves.pool.0, moves.rate.0];
    numbers.into_iter().for_each(|number| put(to, number));
}
