//! Calls a cluster as an application does that sells plans, and keeps its own [`Ledger`].
//!
//! Scenarios, soaks, rehearsals and attached runs all use this model. They differ in their [`Api`].
//!
//! | module | job |
//! | --- | --- |
//! | `api` | what a simulated or real cluster must be able to do |
//! | `offer` | finds the requests that reach an operator's policies |
//! | `habits` | the kinds of customer |
//! | `sizing` | gives a customer the pace and the costs that suit its limits |
//! | `cast` | makes the customers, and their buckets |
//! | `caller` | one customer's requests and purchases |
//! | `statements` | reads the rows and balances afterwards |

mod api;
mod caller;
mod cast;
mod habits;
mod offer;
mod sizing;
mod statements;

pub use api::{Api, Reply, Settled, TopUp};
pub use offer::{Offer, is_behind_quota};

use crate::ledger::Ledger;
use crate::oracle::{FaultSpan, Outcome};
use crate::rng::SimRng;
use anyhow::Context as _;
use caller::{Caller, PATIENCE, RETRY_AFTER};
use cast::Part;
use futures::future::{join_all, try_join_all};
use habits::EXPIRES_AT;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::RegionName;
use std::cell::{Cell, RefCell};
use tokio::time::Instant;

/// Customers are registered this long before their first request.
const LEAD: Micros = Micros::seconds(3);

/// Where and for how long an application runs.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The regions that share the limits.
    pub regions: Vec<RegionName>,
    /// So many of them get requests, from the first on.
    pub called: usize,
    /// The terms that are dealt out to its customers. Without any, each plan is.
    pub terms: Vec<CustomerTerms>,
    /// Begins each customer's name, which no earlier run on this cluster may have used.
    pub prefix: String,
    /// Nobody has used the cluster before.
    pub is_fresh: bool,
    pub length: Micros,
    /// The most requests of one customer. In a long run they are further apart.
    pub requests_max: i64,
    /// How often customers call, as a percentage of their usual pace. Their limits may allow less.
    pub load_percent: i64,
    pub seed: u64,
}

/// One run. Call [`Self::open`], [`Self::play`] and [`Self::close`], in this order.
pub struct Application<'a, A> {
    api: &'a A,
    setting: Setting,
    /// By customer.
    parts: Vec<Part>,
    ledger: RefCell<Ledger>,
    /// When the promotions expire, once they are given.
    date: Cell<Option<Instant>>,
}

impl<'a, A: Api> Application<'a, A> {
    #[must_use]
    pub fn new(api: &'a A, offer: &Offer, setting: Setting) -> Self {
        let (parts, ledger) = cast::of(offer, &setting);
        Self { api, setting, parts, ledger: ledger.into(), date: Cell::new(None) }
    }

    /// The names under which it registers its customers.
    #[must_use]
    pub fn registered(&self) -> Vec<String> {
        let names = Vec::from_iter(self.ledger.borrow().customers.iter().map(|own| own.name.clone()));
        names.into_iter().zip(&self.parts).filter_map(|(name, part)| part.registers.then_some(name)).collect()
    }

    /// Registers the customers, sells them their first credit, and gives them their promotions.
    ///
    /// # Errors
    /// The cluster does not confirm that.
    pub async fn open(&self) -> anyhow::Result<()> {
        try_join_all(self.callers(Instant::now()).iter().map(Caller::sign_up)).await?;
        if self.parts.iter().any(|part| !part.promotions.is_empty()) {
            self.promote().await?;
        }
        sleep(LEAD).await;
        Ok(())
    }

    async fn promote(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE.to_duration();
        let now = loop {
            match self.api.time().await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_AFTER).await,
                time => break time.context("the cluster does not tell its time")?,
            }
        };
        let expires = Micros::seconds((now + LEAD + self.setting.length.percent(EXPIRES_AT)).ceil_seconds());
        self.date.set(Some(Instant::now() + (expires - now).to_duration()));
        let callers = self.callers(Instant::now());
        try_join_all(callers.iter().map(|caller| caller.take_promotions(expires))).await.map(drop)
    }

    /// Sends all requests. The run `began` at this instant, which is the Unix time `wall`. `answered` hears
    /// of each request's region and outcome at once.
    pub async fn play(&self, began: Instant, wall: Micros, answered: &dyn Fn(usize, Outcome)) {
        self.ledger.borrow_mut().wall_start = wall;
        self.ledger.borrow_mut().promotions_expire =
            self.date.get().map(|date| Micros::from_duration(date.saturating_duration_since(began)));
        join_all(self.callers(began).iter().map(|caller| caller.play(answered))).await;
    }

    /// Reads the statements, unless one of the `faults` has not ended. With `gives_back` it then gives back
    /// what is withheld, as an operator would, and reads the balances again.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub async fn close(
        self,
        began: Instant,
        faults: Vec<FaultSpan>,
        gives_back: bool,
    ) -> anyhow::Result<Ledger> {
        for restore in faults.iter().filter(|fault| fault.restores) {
            let callers = self.callers(began);
            try_join_all(callers.iter().map(|caller| caller.buy_again_after(restore))).await?;
        }
        let mut ledger = self.ledger.into_inner();
        ledger.customers.iter_mut().for_each(|customer| customer.calls.sort_by_key(|call| call.span.from));
        (ledger.faults, ledger.end) = (faults, Micros::from_duration(began.elapsed()));
        if ledger.faults.iter().all(|fault| fault.to.is_some()) {
            statements::Reader { api: self.api, parts: &self.parts, began }
                .read(&mut ledger, gives_back)
                .await?;
        } else {
            ledger.notes.push("A fault has not ended, so no row and no balance was read.".into());
        }
        Ok(ledger)
    }

    fn callers(&self, began: Instant) -> Vec<Caller<'_, A>> {
        let (rng, Self { api, setting, ledger, .. }) = (SimRng::new(self.setting.seed), self);
        let caller =
            |(number, part)| Caller { api: *api, setting, ledger, number, part, rng: rng.fork(), began };
        self.parts.iter().enumerate().map(caller).collect()
    }
}

async fn sleep(time: Micros) {
    tokio::time::sleep(time.or_zero().to_duration()).await;
}
