//! Draws the steps of a history, and turns the counter's windows.

use super::counter::Counter;
use super::shape::{CUSTOMER, Kind, NAME, Shape, Sharing};
use crate::customers::operator::set_surely;
use crate::machine::sleep;
use crate::rng::SimRng;
use crate::world::{Effect, World};
use quorate_checks::judge::AGREE_WITHIN;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, Terms};
use quorate_quota::limit::Unit;
use quorate_quota::matching::bucket_id;
use quorate_quota::policy::Mode;

/// The cluster forms in this time.
const START: Micros = Micros::seconds(4);
/// No step begins this soon before its window ends.
pub const STEP_MAX: Micros = Micros::seconds(20);
/// After this long, a region has forgotten an idle bucket.
const FORGOTTEN_AFTER: Micros = Micros::seconds(70);

/// An error describes a difference.
pub type Checked<T = ()> = Result<T, String>;

/// An estimate that has yet to be settled.
pub struct Estimate {
    pub region: usize,
    pub cost: i64,
    pub receipt: String,
    pub at: Micros,
    pub window: Option<Window>,
}

pub struct History<'a> {
    pub world: &'a World,
    pub rng: SimRng,
    /// With the policy as it was last applied.
    pub shape: Shape,
    /// The customer's own quota.
    pub own_size: Option<i64>,
    /// The largest quota that the policy has had. A starting credit stays.
    pub largest_size: i64,
    /// The customer's last restart.
    pub anchor: Option<Micros>,
    pub counter: Counter,
    /// The soonest time at which the slots free that a correction has left in use.
    pub corrected_until: Micros,
    /// The calendar's window, and how windows that begin in it are shared.
    calendar: (Option<Window>, Sharing),
    pub window: Option<Window>,
    /// What the running window began with.
    pub sharing: Sharing,
    /// The running window is or was `approximate`.
    pub has_overshoot: bool,
    pub estimates: Vec<Estimate>,
    /// The usage of the windows that have ended.
    pub used_before: i64,
}

impl<'a> History<'a> {
    pub fn new(world: &'a World, rng: SimRng, shape: Shape) -> Self {
        let window = shape.policy().window_at(world.wall_start.unwrap_or_default());
        Self {
            world,
            rng,
            own_size: None,
            corrected_until: Micros::ZERO,
            counter: Counter::new(shape.size, shape.sharing.split()),
            largest_size: shape.size,
            anchor: None,
            calendar: (window, shape.sharing.clone()),
            window,
            sharing: shape.sharing.clone(),
            has_overshoot: matches!(shape.sharing.mode, Mode::Approximate { .. }),
            estimates: Vec::new(),
            used_before: 0,
            shape,
        }
    }

    pub async fn play(mut self) -> Checked {
        self.note(format!("{:?}", self.shape));
        sleep(START).await;
        if self.shape.has_customers {
            set_surely(self.world, CUSTOMER, Terms::default()).await;
            sleep(Micros::seconds(1)).await;
        }
        for _ in 0..self.rng.int(2, 14) {
            self.follow_windows().await;
            self.step().await?;
            sleep(Micros::millis(self.rng.pick(&[0, 0, 30, 300, 2_500]))).await;
        }
        sleep(AGREE_WITHIN).await;
        self.follow_windows().await;
        // Reading the numbers makes regions look at the bucket, which could hide a fault.
        if self.rng.percent(70) {
            self.compare().await?;
        }
        self.spend_all().await
    }

    async fn step(&mut self) -> Checked {
        let (region, kind) = (self.rng.index(self.shape.regions()), self.shape.kind);
        let is_quota = matches!(kind, Kind::Quota(_));
        match self.rng.int(0, 99) {
            0..14 => self.estimate(region).await?,
            14..26 => self.settle().await?,
            26..34 => self.report(region).await,
            34..44 if !self.is_log_corrected() => self.refund(region).await?,
            44..50 if self.shape.slides() => sleep(Micros::seconds(30)).await,
            44..50 if self.shape.has_customers && kind != Kind::Bucket => self.top_up().await,
            50..58 if self.shape.has_customers && kind != Kind::Bucket => self.change_customer().await,
            58..63 if kind != Kind::Bucket => self.resize_policy().await,
            63..69 if is_quota => self.change_sharing().await,
            69..73 => self.correct().await?,
            73..78 => {
                sleep(AGREE_WITHIN).await;
                self.compare().await?;
            }
            78 => sleep(FORGOTTEN_AFTER).await,
            79..83 if self.shape.has_customers && kind == Kind::Quota(Unit::Day) => self.restart().await,
            83..88 => {
                self.estimate(region).await?;
                sleep(Micros::seconds(self.rng.pick(&[0, 1, 6]))).await;
                self.settle().await?;
            }
            _ => self.check(region).await?,
        }
        Ok(())
    }

    /// Waits out a window that is about to end, and starts a counter for a new one.
    async fn follow_windows(&mut self) {
        self.follow_log().await;
        let policy = self.shape.policy();
        let Some(running) = policy.window_at(self.wall()) else { return };
        if running.end - self.wall() < STEP_MAX {
            sleep(running.end - self.wall()).await;
        }
        let window = policy.window_at(self.wall());
        if window != self.calendar.0 {
            sleep(Micros::seconds(1)).await;
            self.note("the calendar has turned".into());
            self.calendar = (window, self.shape.sharing.clone());
            if self.anchor.is_none() {
                self.begin(window);
            }
        }
    }

    /// Starts the counter of a new window.
    pub fn begin(&mut self, window: Option<Window>) {
        self.used_before += self.counter.billed();
        (self.window, self.sharing) = (window, self.calendar.1.clone());
        self.has_overshoot = matches!(self.shape.sharing.mode, Mode::Approximate { .. });
        self.counter = Counter::new(self.size(), self.sharing.split());
    }

    pub fn size(&self) -> i64 {
        self.own_size.unwrap_or(if self.shape.kind == Kind::Prepaid {
            self.largest_size
        } else {
            self.shape.size
        })
    }

    fn wall(&self) -> Micros {
        self.world.wall_start.unwrap_or_default() + self.world.time.now()
    }

    /// The bucket's id without a window.
    pub fn name(&self) -> BucketId {
        let name = bucket_id(&self.shape.policy().bucket_name(), [(NAME, CUSTOMER)]);
        if self.shape.has_customers { CustomerId::of(CUSTOMER).mark(name) } else { name }
    }

    pub fn bucket(&self) -> BucketId {
        let of_window = |window: Window| self.shape.policy().window_bucket(self.name(), window.start);
        self.window.and_then(of_window).unwrap_or(self.name())
    }

    pub fn new_id(&self) -> String {
        self.rng.int(0, i64::MAX).to_string()
    }

    /// Adds a line to what the replay of this seed prints.
    pub fn note(&self, what: String) {
        self.world.record_fault(Micros::ZERO, &[], Effect::None, what);
    }
}
