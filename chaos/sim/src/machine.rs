//! Simulated machines: skewed and drifting clocks, pauses and crashes.

use super::lock::lock;
use super::rng::SimRng;
use quorate_clock::{ClockReading, SteadyClock, simulate};
use quorate_quota::amount::{MICROS_PER_SECOND, Micros};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use tokio::time::Instant;

/// The simulation's reference time, which no daemon can read.
#[derive(Clone, Copy, Debug)]
pub struct TrueTime(Instant);

impl TrueTime {
    #[must_use]
    pub fn begin() -> Self {
        Self(Instant::now())
    }

    /// Time since the run began.
    #[must_use]
    pub fn now(self) -> Micros {
        Micros::from_duration(self.0.elapsed())
    }

    /// Sleeps until true time `at`.
    pub async fn until(self, at: Micros) {
        tokio::time::sleep_until(self.0 + at.or_zero().to_duration()).await;
    }
}

/// Sleeps for a span of true time.
pub async fn sleep(time: Micros) {
    tokio::time::sleep(time.or_zero().to_duration()).await;
}

/// A clock with an offset and a drift. It read `shown` at true time `real`.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    real: Micros,
    shown: Micros,
    drift_ppm: i64,
}

impl Clock {
    /// A clock with a random offset and a drift of at most `drift_ppm`.
    #[must_use]
    pub fn random(rng: &SimRng, drift_ppm: i64) -> Self {
        // A store knows nothing of a window that began before its clock's zero.
        let shown = Micros(rng.int(1_000_000, 1 << 50)).max(Micros::seconds(366 * 86_400));
        Self { real: Micros::ZERO, shown, drift_ppm: rng.int(-drift_ppm, drift_ppm) }
    }

    /// A clock without drift that reads `shown` when the run begins.
    #[must_use]
    pub fn reading(shown: Micros) -> Self {
        Self { real: Micros::ZERO, shown, drift_ppm: 0 }
    }

    /// The reading at true time `real`.
    #[must_use]
    pub fn at(&self, real: Micros) -> Micros {
        self.shown + (real - self.real).mul_div(MICROS_PER_SECOND + self.drift_ppm, MICROS_PER_SECOND)
    }

    /// Changes the drift from true time `real` on.
    pub fn set_drift(&mut self, real: Micros, drift_ppm: i64) {
        *self = Self { real, shown: self.at(real), drift_ppm };
    }

    /// Sets the clock forward or back at true time `real`.
    pub fn step(&mut self, real: Micros, by: Micros) {
        *self = Self { real, shown: self.at(real) + by, drift_ppm: self.drift_ppm };
    }
}

/// The clocks of one machine.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// Time since boot, including suspension.
    pub monotonic: Clock,
    pub wall: Clock,
}

/// A machine that runs one daemon.
#[derive(Debug)]
pub struct Machine {
    time: TrueTime,
    clocks: Mutex<Clocks>,
    /// It outlasts a crash, as its file does. By default it holds no step, so that faults move cluster time.
    steady: Mutex<Arc<SteadyClock>>,
    paused: Mutex<Pause>,
    /// Counts crashes. Tasks of an earlier incarnation stop running.
    incarnation: AtomicU64,
}

#[derive(Debug, Default)]
struct Pause {
    until: Micros,
    waiting: Vec<Waker>,
}

impl Machine {
    #[must_use]
    pub fn new(time: TrueTime, clocks: Clocks) -> Arc<Self> {
        Arc::new(Self {
            time,
            clocks: Mutex::new(clocks),
            steady: Mutex::default(),
            paused: Mutex::default(),
            incarnation: AtomicU64::new(0),
        })
    }

    pub fn clocks(&self) -> MutexGuard<'_, Clocks> {
        lock(&self.clocks)
    }

    pub fn steady_clock(&self) -> MutexGuard<'_, Arc<SteadyClock>> {
        lock(&self.steady)
    }

    /// Suspends all tasks for `time`. Messages that arrive meanwhile are handled afterwards.
    pub fn pause(self: &Arc<Self>, time: Micros) {
        let until = self.time.now() + time;
        {
            let mut paused = lock(&self.paused);
            paused.until = paused.until.max(until);
        }
        let machine = Arc::clone(self);
        tokio::spawn(async move {
            machine.time.until(until).await;
            machine.wake();
        });
    }

    /// Ends a pause early.
    pub fn resume(&self) {
        lock(&self.paused).until = Micros::ZERO;
        self.wake();
    }

    /// Ends all tasks without a shutdown.
    pub fn crash(&self) {
        self.incarnation.fetch_add(1, Ordering::Relaxed);
        self.resume();
    }

    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    /// Runs `future` under this machine's clocks and pauses. It yields `None` if the machine crashes.
    pub fn run<F: Future>(self: &Arc<Self>, future: F) -> OnMachine<F> {
        OnMachine { incarnation: self.incarnation(), machine: Arc::clone(self), future: Box::pin(future) }
    }

    /// Calls `act` under this machine's clocks, even during a pause.
    pub fn with_clocks<T>(&self, act: impl FnOnce() -> T) -> T {
        let real = self.time.now();
        let clocks = *lock(&self.clocks);
        let reading = ClockReading { monotonic: clocks.monotonic.at(real), wall: clocks.wall.at(real) };
        let before = simulate(Some(reading));
        let done = act();
        simulate(before);
        done
    }

    fn wake(&self) {
        let waiting = std::mem::take(&mut lock(&self.paused).waiting);
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// See [`Machine::run`].
#[derive(Debug)]
pub struct OnMachine<F> {
    incarnation: u64,
    machine: Arc<Machine>,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for OnMachine<F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if this.incarnation != this.machine.incarnation() {
            return Poll::Ready(None);
        }
        {
            let mut paused = lock(&this.machine.paused);
            if paused.until > this.machine.time.now() {
                paused.waiting.push(context.waker().clone());
                return Poll::Pending;
            }
        }
        this.machine.with_clocks(|| this.future.as_mut().poll(context)).map(Some)
    }
}
