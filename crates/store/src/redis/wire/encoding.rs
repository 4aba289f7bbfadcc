//! Writes and reads the packed values that all Lua scripts in Redis use.

use crate::redis::error::CallError;
use crate::redis::placement::Placement;
use bytes::{Buf, BufMut, Bytes};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, EXACT_MAX, Forecast, Refill, ReserveShape, WindowStart};
use quorate_quota::counted::{Allowance, CountKind};

/// A cursor over a script's answer, after its status letter.
pub(in crate::redis) struct AnswerReader(pub(super) Bytes);

impl AnswerReader {
    pub fn open(mut answer: Bytes) -> Result<Self, CallError> {
        match answer.try_get_u8() {
            Ok(b'K') => Ok(Self(answer)),
            Ok(b'F') => Err(CallError::Fenced),
            Ok(b'B') => Err(CallError::LacksCalls),
            Ok(b'D') => Err(CallError::Repeated),
            Ok(b'H') => Err(CallError::ReplicaBlocked),
            Ok(b'C') => Err(CallError::Clock),
            Ok(b'T') => Err(CallError::EditionRefused),
            _ => Err(malformed()),
        }
    }

    pub(super) fn flag(&mut self) -> Result<bool, CallError> {
        Ok(self.byte()? == 1)
    }

    pub(super) fn placement(&mut self) -> Result<Placement, CallError> {
        Ok(if self.flag()? { Placement::ByCustomer } else { Placement::ByBucket })
    }

    /// Reads a flag that is encoded as a double.
    pub(super) fn number_as_flag(&mut self) -> Result<bool, CallError> {
        Ok(self.number()? == 1)
    }

    /// Reads a sliding-window limit's log: when its used tokens become available again, counted from `now`.
    pub(super) fn forecast(&mut self, now: Micros) -> Result<Forecast, CallError> {
        let entries = (0..self.number()?).map(|_| Ok((Micros(self.number()?) - now, Tokens(self.number()?))));
        entries.collect::<Result<Vec<_>, _>>().map(Forecast::of)
    }

    pub(super) fn unsigned(&mut self) -> Result<u64, CallError> {
        u64::try_from(self.number()?).map_err(|_| malformed())
    }

    pub(super) fn byte(&mut self) -> Result<u8, CallError> {
        self.0.try_get_u8().map_err(|_| malformed())
    }

    #[allow(clippy::cast_possible_truncation)]
    pub(super) fn number(&mut self) -> Result<i64, CallError> {
        // Saturates, and NaN is 0; the scripts send integers below 2^53 only.
        self.0.try_get_f64_le().map(|x| x as i64).map_err(|_| malformed())
    }
}

pub(super) fn malformed() -> CallError {
    CallError::Unknown("an answer is cut short or not one of its scripts'".to_owned())
}

/// Encodes how much of a sliding-window or concurrency limit the region may use, for `load_counts` in
/// `counted.lua`.
pub(super) fn put_allowance(to: &mut Vec<u8>, kind: CountKind, allowance: &Allowance) {
    let Allowance { limit, span, capped_until, cap, loss_span, forgives_loss, whole, leased } = *allowance;
    to.push(kind.script_code());
    [limit, span.0, capped_until.0, cap, loss_span.0, whole.unwrap_or(EXACT_MAX)]
        .iter()
        .for_each(|x| put(to, exact(*x)));
    to.push(u8::from(leased.is_some()) + 2 * u8::from(forgives_loss));
}

/// The number of bytes that [`put_shape`] writes for one bucket.
pub(super) const SHAPE_BYTES: usize = 56;

/// Encodes a bucket's reserve (the rate and capacity that the region has without a lease) and its level if
/// absent, as `core.lua` describes.
pub(super) fn put_shape(to: &mut Vec<u8>, shape: ReserveShape, initial: AbsentBucket) {
    const SLIDING: i64 = EXACT_MAX + 1;
    const UNSTATED: i64 = -1;
    let shape = shape.clamped();
    let (rate, absent) = match shape.refill {
        Refill::At(rate) => (rate.0, initial.level().map(|from| [from.level.0, from.at.0])),
        Refill::After(slide) => (SLIDING, Some([slide.span.0, slide.grain.0])),
        Refill::Never { standing } => {
            (-1 - standing.0, initial.window().map(|window| [window.end.0, start_on_wire(window.start)]))
        }
    };
    let changed_at = if let AbsentBucket::Changed(at) = initial { exact(at.0) } else { 0 };
    let [level, at] = absent.map_or([UNSTATED - shape.moves.rate.0, changed_at], |absent| absent.map(exact));
    let numbers =
        [rate, shape.cap.0, shape.overdraft.0, shape.moves.count.into(), level, at, shape.moves.pool.0];
    numbers.into_iter().for_each(|number| put(to, number));
}

/// Encodes a quota window's start as a time that the scripts can compare with the time at which Redis was
/// last empty.
fn start_on_wire(start: WindowStart) -> i64 {
    match start {
        WindowStart::At(start) => start.0,
        WindowStart::LongAgo => 0,
        WindowStart::Accounted => EXACT_MAX,
        WindowStart::Endless => EXACT_MAX - 1,
    }
}

/// Appends `number` as a double. It must be exactly representable as a double.
#[allow(clippy::cast_precision_loss)]
pub(super) fn put(to: &mut Vec<u8>, number: i64) {
    to.put_f64_le(number as f64);
}

/// Packs `numbers` as doubles, each clamped to the range that is exact.
pub(super) fn doubles(numbers: &[i64]) -> Bytes {
    let mut to = Vec::with_capacity(8 * numbers.len());
    for number in numbers {
        put(&mut to, (*number).clamp(-EXACT_MAX, EXACT_MAX));
    }
    to.into()
}

/// Clamps `x` to the non-negative integers that a double holds exactly.
pub(super) fn exact(x: i64) -> i64 {
    x.clamp(0, EXACT_MAX)
}

pub(super) fn exact_u64(x: u64) -> i64 {
    i64::try_from(x).unwrap_or(EXACT_MAX).min(EXACT_MAX)
}
