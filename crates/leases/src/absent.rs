//! Tracks how full an *absent* token bucket is: one that has no key in the region's store (Redis or memory).
//! It is normally full, but may hold less after a policy change or a data loss: see [`AbsentLevel`].
//!
//! The levels are saved in the *note*, a value in the store that the next daemon reads when it starts. The
//! pool also estimates them, but must presume the worst of every policy change. A daemon uses the pool's
//! estimate only if it has neither seen the change nor found it in the note.

use quorate_limiter::histories::Histories;
use quorate_limiter::overrides::upgraded_at;
use quorate_pool::{MemberPhase, PolicyView, Pool, RegionId};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentLevel, ChangeContext, InitialLevel, ReserveShape};
use quorate_quota::policy::Fraction;
use quorate_store::RegionStore;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Checks that began under the previous policies reach the store within this time. It exceeds the sum of
/// their queueing time, a usual store timeout and the slack that store commands are given.
pub(super) const IN_FLIGHT_MAX: Micros = Micros::seconds(3);

/// For each token bucket policy, how many tokens a bucket has if the store has no key for it.
#[derive(Debug, Default)]
pub(super) struct AbsentLevels {
    /// The level of each policy's absent buckets, by policy id. Empty while the daemon does not know under
    /// which policies the store has been used.
    by_policy: BTreeMap<u32, AbsentLevel>,
    /// The note that the store holds now, or `None` until it has been read.
    stored_note: Option<AbsentLevelsNote>,
    /// The note to write to the store. `None` until the daemon has caught up with the policies and has read
    /// the stored note, so that an unread note is never overwritten.
    next_note: Option<AbsentLevelsNote>,
    /// See [`upgraded_at`].
    upgraded_at: Micros,
}

/// The note that is saved in the store: the level of absent buckets after each policy change that the pool
/// still remembers. Times are on the store's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
struct AbsentLevelsNote {
    /// The level of absent buckets (`None` means full), and the policy change that caused it.
    levels: Vec<(Option<InitialLevel>, ShareChange)>,
    /// For each of `levels`: the region's fraction of the policy's rate, and the level to use instead if that
    /// fraction falls. Notes of 0.2.0 lack this, and their levels hold for any fraction.
    if_part_falls: Vec<(Fraction, Option<InitialLevel>)>,
    /// See `AbsentLevels::upgraded_at`. Notes of 0.2.0 lack this.
    upgraded_at: Option<Micros>,
    /// The newest policy version under which the store was used. Notes of 0.4.0 lack this.
    version: u64,
    /// The rate and capacity of each token bucket's reserve under that version, by policy.
    reserves: BTreeMap<u32, (Rate, Tokens)>,
    /// The former versions of each token bucket policy, up to `version`. Notes of 0.6.0 lack this.
    histories: Histories,
}

/// Identifies one change of a policy's reserve in this region, by the new rate and capacity. A later daemon
/// trusts a noted level only if all these fields still match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ShareChange {
    policy: u32,
    rate: Rate,
    cap: Tokens,
    /// The pool's [estimate](Pool::initial_level) of the level after the change. Its time identifies the
    /// change.
    in_pool: InitialLevel,
}

impl AbsentLevels {
    /// The level of a token bucket policy's absent buckets. `None` means full.
    pub(super) fn level(&self, policy: u32) -> Option<InitialLevel> {
        let [level, _] = self.by_policy.get(&policy)?.levels();
        level
    }

    /// Recomputes the levels, and the note to write, from the reserves that region `me` has under the pool's
    /// policies at `raft_time`.
    pub(super) fn update(&mut self, pool: &Pool, me: RegionId, raft_time: Micros, store: &impl RegionStore) {
        let before = std::mem::take(&mut self.by_policy);
        let version =
            self.stored_note.as_ref().map_or(0, |stored_note| stored_note.version).max(pool.version());
        let mut note =
            AbsentLevelsNote { upgraded_at: Some(self.upgraded_at), version, ..AbsentLevelsNote::default() };
        let (dataset_origin, now) = (store.dataset_origin(), store.now());
        // The note may name a later policy version than the pool, if a restart has lost changes. Under those
        // changes, the keys of used buckets may have expired early.
        let later = self.stored_note.as_ref().filter(|_| version > pool.version());
        for view in pool.policies().filter(|view| view.policy.is_token_bucket()) {
            let (policy, part) = (view.id, part_of_rate(pool, view, me));
            let shape = pool.limits().usable_reserve(policy, me).unwrap_or_default().shape();
            let in_pool = pool.initial_level(policy, me);
            let key =
                in_pool.map(|in_pool| ShareChange { policy, rate: shape.rate(), cap: shape.cap, in_pool });
            let presumed = || {
                // After a data loss, nothing says at which rates the lost buckets have refilled.
                let empty = InitialLevel { level: Tokens::ZERO, at: now };
                let is_changed = later.is_some_and(|later| !later.is_unchanged(policy, shape, key));
                let level = is_changed.then_some(empty).or(in_pool
                    .map(|level| if dataset_origin.full { level.on_clock(raft_time, now) } else { empty }));
                AbsentLevel::new(shape, part, [level; 2])
            };
            let known = before.get(&policy).copied().or_else(|| self.stored_note.as_ref()?.find(key?));
            let known = known.filter(|_| !is_given_back(pool, policy, me));
            let change = ChangeContext {
                dataset_origin,
                now,
                delay: IN_FLIGHT_MAX,
                pool_holds_rate_share: pool.cluster().has_liveness_leases(),
            };
            let absent = known.unwrap_or_else(presumed).changed(shape, part, change);
            if let (Some(key), [level, if_part_falls]) = (key, absent.levels()) {
                note.levels.push((level, key));
                note.if_part_falls.push((part, if_part_falls));
            }
            if later.is_none_or(|later| later.is_unchanged(policy, shape, key)) {
                note.reserves.insert(policy, (shape.rate(), shape.cap));
            }
            self.by_policy.insert(policy, absent);
        }
        self.next_note = Some(note);
    }

    /// The former versions of each token bucket policy, from the stored note. `None` unless the note was
    /// written under this policy `version`.
    pub(super) fn histories(&self, version: u64) -> Option<&Histories> {
        self.stored_note
            .as_ref()
            .filter(|stored_note| stored_note.version == version)
            .map(|stored_note| &stored_note.histories)
    }

    /// Puts the former versions of the token bucket policies, up to this policy `version`, into the note to
    /// write. If the stored note is of a later version, this daemon's log is behind, and the stored
    /// `histories` stay.
    pub(super) fn note_histories(&mut self, version: u64, histories: Histories) {
        let later = self.stored_note.as_ref().filter(|stored_note| stored_note.version > version);
        if let Some(note) = &mut self.next_note {
            note.histories = later.map_or(histories, |stored_note| stored_note.histories.clone());
        }
    }

    /// Whether an operator has declared a policy's absent buckets full again, and [`Self::update`] has not
    /// applied that yet.
    pub(super) fn has_unapplied_give_back(&self, pool: &Pool, me: RegionId) -> bool {
        let mut short = self.by_policy.iter().filter(|(_, absent)| absent.levels() != [None; 2]);
        short.any(|(policy, _)| is_given_back(pool, *policy, me))
    }

    /// Forgets the levels, because the daemon no longer knows under which policies the store has been used.
    pub(super) fn forget_levels(&mut self) {
        (self.by_policy, self.next_note) = Default::default();
    }

    pub(super) fn upgraded_at(&self) -> Micros {
        self.upgraded_at
    }

    pub(super) fn is_note_read(&self) -> bool {
        self.stored_note.is_some()
    }

    /// Drops the cached note, so that it is read again. Call this when another daemon may have written it.
    pub(super) fn forget_note(&mut self) {
        (self.stored_note, self.next_note) = (None, None);
    }

    /// Treats the stored note as read and empty. Call this when the store has lost its data.
    pub(super) fn clear_note(&mut self) {
        (self.stored_note, self.upgraded_at) = (Some(AbsentLevelsNote::default()), Micros::ZERO);
    }

    /// Reads the note that an earlier daemon left in the store. The limiter waits until that is done. Returns
    /// whether this call read it.
    pub(super) async fn read_note(&mut self, store: &impl RegionStore) -> bool {
        if self.is_note_read() {
            return false;
        }
        match store.read_note().await {
            Ok(bytes) => {
                let stored_note =
                    self.stored_note.insert(AbsentLevelsNote::decode(&bytes).unwrap_or_default());
                self.upgraded_at = stored_note.upgraded_at.unwrap_or_else(|| upgraded_at(store));
            }
            Err(error) => quorate_logging::debug!(%error, "what an earlier daemon noted cannot be read yet"),
        }
        self.is_note_read()
    }

    /// Whether the note to write was made under a policy version other than `version`.
    pub(super) fn is_note_outdated_by(&self, version: u64) -> bool {
        self.next_note.as_ref().is_some_and(|note| note.version != version)
    }

    /// Sets the policy `version` in the note to write. It may be lower than before, after a restore from a
    /// backup. Call this once the region has joined, and so knows the newest version.
    pub(super) fn confirm_version(&mut self, version: u64) {
        self.next_note.iter_mut().for_each(|note| note.version = version);
    }

    /// Writes the note for later daemons if it has changed.
    pub(super) async fn write_note(&mut self, store: &impl RegionStore) {
        let (Some(stored_note), Some(next_note)) = (&self.stored_note, &self.next_note) else { return };
        if stored_note == next_note {
            return;
        }
        let Ok(bytes) = postcard::to_stdvec(next_note) else { return };
        match store.write_note(bytes).await {
            Ok(()) => self.stored_note.clone_from(&self.next_note),
            Err(error) => quorate_logging::debug!(%error, "nothing can be noted for later daemons yet"),
        }
    }
}

impl AbsentLevelsNote {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (levels, rest) = postcard::take_from_bytes(bytes).ok()?;
        let ((if_part_falls, upgraded_at), rest) =
            if rest.is_empty() { Default::default() } else { postcard::take_from_bytes(rest).ok()? };
        let ((version, reserves), rest) =
            if rest.is_empty() { Default::default() } else { postcard::take_from_bytes(rest).ok()? };
        let histories = postcard::from_bytes(rest).unwrap_or_default();
        Some(Self { levels, if_part_falls, upgraded_at, version, reserves, histories })
    }

    /// Whether the note gives the policy's reserve this rate and capacity (`shape`), and lists no change of
    /// it other than the `known` one.
    fn is_unchanged(&self, policy: u32, shape: ReserveShape, known: Option<ShareChange>) -> bool {
        let mut changes =
            self.levels.iter().map(|(_, change)| change).filter(|change| change.policy == policy);
        self.reserves.get(&policy) == Some(&(shape.rate(), shape.cap))
            && changes.all(|change| Some(*change) == known)
    }

    /// The level that the note has for the change `key`.
    fn find(&self, key: ShareChange) -> Option<AbsentLevel> {
        let at = self.levels.iter().position(|(_, stored_note)| *stored_note == key)?;
        let (level, _) = self.levels[at];
        let (part, if_part_falls) = self.if_part_falls.get(at).copied().unwrap_or((Fraction::NONE, level));
        Some(AbsentLevel::new(ReserveShape::refilling(key.rate, key.cap), part, [level, if_part_falls]))
    }
}

/// Whether the policy's absent buckets have been made full, and no change has lowered them since. An operator
/// can do that, and so does a move of tokens in a cluster where only one region serves.
fn is_given_back(pool: &Pool, policy: u32, me: RegionId) -> bool {
    (pool.limits().given_back_at(policy).is_some() || pool.cluster().has_one_serving_region())
        && pool.initial_level(policy, me).is_none()
}

/// The fraction of a token bucket's rate that is region `me`'s reserve. It is computed from the regions'
/// weights, because the divided rates are rounded.
fn part_of_rate(pool: &Pool, view: PolicyView<'_>, me: RegionId) -> Fraction {
    let share = view.division.and_then(|division| division.shares.get(usize::from(me.0)));
    let Some(own) = pool.member(me).filter(|_| share.is_some_and(|share| share.rate.is_positive())) else {
        return Fraction::NONE;
    };
    let serving = pool.members().filter(|member| member.phase == MemberPhase::Active && !member.witness);
    let total: u64 = serving.map(|member| u64::from(view.policy.weight(&member.name))).sum();
    let part =
        u64::from(view.policy.reserved_rate().0) * u64::from(view.policy.weight(&own.name)) / total.max(1);
    u32::try_from(part).map_or(Fraction::NONE, Fraction)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_fixtures::cluster::{A, ack, apply, cluster, limit, set};
    use quorate_pool::{FEATURE_LEVEL, Op};
    use quorate_quota::policy::Policy;
    use quorate_store::AnyStore;
    use quorate_store::memory::MemoryStore;

    /// Region `A` of two, which has reserved half of 100/s, and has just read a reduction to 10/s.
    async fn reduced(feature_level: u32) -> (Pool, AbsentLevels, AnyStore) {
        let store = AnyStore::Memory(MemoryStore::new(|| Micros::seconds(1_000)));
        let session = store.session().borrow().session().unwrap();
        store.mark_full(session).await.unwrap();
        let (mut pool, mut levels) = (cluster(vec![limit(100, 100, 100)]), AbsentLevels::default());
        apply(&mut pool, 0, vec![Op::RaiseFeatureLevel(feature_level)]);
        tokens(&mut levels, &pool, &store);
        apply(&mut pool, 1, set(vec![limit(10, 100, 100)]));
        tokens(&mut levels, &pool, &store);
        (pool, levels, store)
    }

    fn tokens(levels: &mut AbsentLevels, pool: &Pool, store: &AnyStore) -> Option<i64> {
        levels.update(pool, A, pool.raft_time(), store);
        levels.level(0).map(|initial| initial.level.floor())
    }

    fn restarted(note: &[u8]) -> AbsentLevels {
        AbsentLevels { stored_note: AbsentLevelsNote::decode(note), ..AbsentLevels::default() }
    }

    #[tokio::test]
    async fn absent_buckets_are_full_after_a_reduction_until_the_regions_part_falls() {
        let (mut pool, mut levels, store) = reduced(FEATURE_LEVEL).await;
        assert_eq!(tokens(&mut levels, &pool, &store), None);
        let note = postcard::to_stdvec(levels.next_note.as_ref().unwrap()).unwrap();
        assert_eq!(tokens(&mut restarted(&note), &pool, &store), None);
        assert_eq!(tokens(&mut restarted(&[]), &pool, &store), Some(5), "the pool presumes the worst");

        // The region keeps its rate and capacity, while the pool gets the former rate.
        let mut moved = limit(100, 100, 100);
        moved.reserve.rate = Fraction::percent(10);
        apply(&mut pool, 1, [vec![ack(A, 2)], set(vec![moved])].concat());
        assert_eq!(tokens(&mut levels, &pool, &store), Some(5));
        assert_eq!(tokens(&mut restarted(&note), &pool, &store), Some(5));
    }

    #[tokio::test]
    async fn absent_buckets_are_empty_if_a_restart_has_lost_a_change_that_was_in_use() {
        let (_, levels, store) = reduced(FEATURE_LEVEL).await;
        let note = postcard::to_stdvec(levels.next_note.as_ref().unwrap()).unwrap();
        let (earlier, mut levels) = (cluster(vec![limit(100, 100, 100)]), restarted(&note));
        assert_eq!(tokens(&mut restarted(&[]), &earlier, &store), None);
        assert_eq!(tokens(&mut levels, &earlier, &store), Some(0));
        let note = postcard::to_stdvec(levels.next_note.as_ref().unwrap()).unwrap();
        assert_eq!(tokens(&mut restarted(&note), &earlier, &store), Some(0), "after a second restart");
    }

    #[tokio::test]
    async fn a_lost_change_of_one_policy_leaves_the_absent_buckets_of_another_full() {
        let (mut pool, mut levels, store) = reduced(FEATURE_LEVEL).await;
        let (earlier, other) = (pool.clone(), Policy { name: "other".into(), ..limit(5, 5, 100) });
        apply(&mut pool, 2, set(vec![limit(10, 100, 100), other]));
        tokens(&mut levels, &pool, &store);
        for _restart in 0..2 {
            levels = restarted(&postcard::to_stdvec(levels.next_note.as_ref().unwrap()).unwrap());
            assert_eq!(tokens(&mut levels, &earlier, &store), None);
        }

        let (mut pool, mut levels) = (cluster(vec![limit(100, 100, 100)]), AbsentLevels::default());
        let (earlier, other) = (pool.clone(), Policy { name: "other".into(), ..limit(5, 5, 100) });
        apply(&mut pool, 1, set(vec![limit(100, 100, 100), other]));
        tokens(&mut levels, &pool, &store);
        let note = postcard::to_stdvec(levels.next_note.as_ref().unwrap()).unwrap();
        assert_eq!(tokens(&mut restarted(&note), &earlier, &store), None, "a policy that has never changed");
    }

    #[tokio::test]
    async fn in_an_older_log_only_a_note_makes_absent_buckets_full() {
        let (pool, mut levels, store) = reduced(quorate_pool::LEVEL_LIVENESS_LEASES - 1).await;
        assert_eq!(tokens(&mut levels, &pool, &store), Some(5));
        let (_, key) = levels.next_note.unwrap().levels[0];
        let note = postcard::to_stdvec(&vec![(None::<InitialLevel>, key)]).unwrap();
        assert_eq!(tokens(&mut restarted(&note), &pool, &store), None);
    }
}
