//! Simulated machines: skewed and drifting clocks, pauses and crashes.

use super::lock::lock;
use super::rng::SimRng;
use quorate_clock::{ClockReading, SteadyClock, simulate};
use quorate_quota::amount::{MICROS_PER_SECOND, Micros};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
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
    /// Its daemon's `receipts.ttl`, unless that is the default.
    pub receipts_ttl: OnceLock<Duration>,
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
            receipts_ttl: OnceLock::new(),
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
        let future = Some(Box::pin(future));
        OnMachine { incarnation: self.incarnation(), machine: Arc::clone(self), future }
    }

    /// Calls `act` under this machine's clocks, even during a pause.
    pub fn with_clocks<T>(&self, act: impl FnOnce() -> T) -> T {
        let real = self.time.now();
        let clocks = *lock(&self.clocks);
        let reading = ClockReading { monotonic: clocks.monotonic.at(real), wall: clocks.wall.at(real) };
        let _former = FormerClocks(simulate(Some(reading)));
        act()
    }

    fn wake(&self) {
        let waiting = std::mem::take(&mut lock(&self.paused).waiting);
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// Gives the thread its clocks back, also after a panic.
struct FormerClocks(Option<ClockReading>);

impl Drop for FormerClocks {
    fn drop(&mut self) {
        simulate(self.0);
    }
}

/// See [`Machine::run`].
#[derive(Debug)]
pub struct OnMachine<F> {
    incarnation: u64,
    machine: Arc<Machine>,
    /// `None` once it has ended.
    future: Option<Pin<Box<F>>>,
}

/// What a future does when it is cancelled must not read the real clocks either.
impl<F> Drop for OnMachine<F> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            self.machine.with_clocks(|| drop(future));
        }
    }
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
        this.machine.with_clocks(|| {
            let future = this.future.as_mut().expect("no poll after the end");
            let output = ready!(future.as_mut().poll(context));
            this.future = None;
            Poll::Ready(Some(output))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::cell::Cell;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    const UPTIME: Micros = Micros::seconds(7);

    fn machine() -> Arc<Machine> {
        let clock = Clock::reading(UPTIME);
        Machine::new(TrueTime::begin(), Clocks { monotonic: clock, wall: clock })
    }

    #[tokio::test(start_paused = true)]
    async fn a_future_that_is_cancelled_reads_its_machine_s_clock() {
        struct ReadsClock<'a>(&'a Cell<Micros>);
        impl Drop for ReadsClock<'_> {
            fn drop(&mut self) {
                self.0.set(quorate_clock::now());
            }
        }
        let read = Cell::new(Micros::ZERO);
        let endless = async {
            let _reads = ReadsClock(&read);
            std::future::pending::<()>().await;
        };
        assert_eq!(machine().run(endless).now_or_never(), None);
        assert_eq!(read.get(), UPTIME);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_leaves_no_simulated_clock_on_the_thread() {
        assert!(catch_unwind(AssertUnwindSafe(|| machine().with_clocks(|| panic!("as intended")))).is_err());
        assert!(!quorate_clock::is_simulated());
    }
}
