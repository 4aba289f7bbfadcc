//! Holds the history of a simulated or real cluster against the guarantees, and reports what it finds.
//!
//! Both kinds of cluster produce a [`History`](oracle::History), which the same invariants check.
//! `docs/design/testing.md` describes the checks.
//!
//! | module | job |
//! | --- | --- |
//! | [`oracle`] | defines the history: the callers' requests and the injected faults |
//! | [`invariants`] | checks a history against the guarantees |
//! | [`windows`] | finds the span in which admissions exceed a rate most |
//! | [`prices`] | what was served above the limits, and denied within them |
//! | [`reference`](mod@reference) | the one ideal limiter |
//! | [`marks`] | what it keeps back under `yield` and `fair_by` |
//! | [`play`] | plays random histories of tenants on either kind of cluster |
//! | [`judge`] | holds every answer of a history against that limiter |
//! | [`application`] | calls either kind of cluster as a seller of plans does |
//! | [`ledger`] | defines that application's own record |
//! | `observed` | the outcomes and faults that a history and a ledger share |
//! | [`audit`] | judges a ledger as its customers would |
//! | [`tally`] | sums up the histories of a soak, in bounded memory |
//! | [`report`] | renders a history and its verdicts as one HTML file |
//! | [`figures`] | formats their numbers |
//! | [`out`] | prints to a pipe that may close |
//! | [`rng`] | the seeded source of all randomness |

pub mod application;
pub mod audit;
pub mod figures;
pub mod invariants;
pub mod judge;
pub mod ledger;
pub mod marks;
mod observed;
pub mod oracle;
pub mod out;
pub mod play;
pub mod prices;
pub mod reference;
pub mod report;
pub mod rng;
pub mod tally;
pub mod windows;
