//! The result of a run.

use super::openraft::checker::RaftCounts;
use super::violation::Violation;
use quorate_checks::invariants::PROVES_NOTHING;
use quorate_checks::{judge, oracle};
use quorate_quota::amount::{Micros, Tokens};
use std::process::ExitCode;

/// The result of one run.
#[derive(Debug)]
pub struct Outcome {
    /// The first check that failed.
    pub violation: Option<Violation>,
    pub counts: Counts,
    /// Present if the run used openraft.
    pub raft: Option<RaftCounts>,
    /// A hash that is equal for two runs with the same seed and options.
    pub fingerprint: u64,
    /// Present if the options asked for it.
    pub history: Option<oracle::History>,
    /// Present if the run is one for the judge of answers.
    pub answers: Option<judge::history::History>,
    /// True time at the end.
    pub end: Micros,
}

/// What is said of a run that broke no promise.
pub fn unbroken(has_admitted: bool) -> &'static str {
    if has_admitted { "no check failed" } else { PROVES_NOTHING }
}

pub fn exit_code(is_broken: bool, has_admitted: bool) -> ExitCode {
    match (is_broken, has_admitted) {
        (true, _) => ExitCode::FAILURE,
        (false, true) => ExitCode::SUCCESS,
        (false, false) => ExitCode::from(2),
    }
}

/// Activity counters, by which tests reject a run in which nothing happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Entries committed.
    pub commits: u64,
    /// Entries refused for a stale stamp.
    pub refused: u64,
    /// Lease records written.
    pub records: u64,
    /// Changes of policies or members.
    pub changes: u64,
    /// Tokens spent.
    pub spent: Tokens,
    /// Quota windows with any usage.
    pub windows: u64,
    /// Customers whose usage was compared with their callers' count.
    pub bills: u64,
    /// Permits acquired.
    pub permits: u64,
    /// Requests that a pooled sliding limit admitted.
    pub slots: u64,
    /// Requests for leases that stay.
    pub staying: u64,
    /// Clusters that went from timed leases to leases that stay.
    pub upgrades: u64,
    /// Answers of which none may be untrue.
    pub answers: u64,
    /// Requests that were within their limit.
    pub judged: u64,
    /// Those of them that a steady run saw denied.
    pub denied: u64,
    /// Resets and corrections of token buckets that the pool accepted.
    pub resets: u64,
    /// Corrections of any bucket that the pool accepted.
    pub corrections: u64,
    /// Completed joins and removals of regions.
    pub member_changes: u64,
    /// Requests that a store allowed a replica.
    pub replica_spends: u64,
    /// Takeovers that a standby began.
    pub takeovers: u64,
    /// Failovers after which the data went on.
    pub recoveries: u64,
    /// Calls that those have sent again.
    pub resent: u64,
}

impl Counts {
    pub fn add(&mut self, other: &Self) {
        self.commits += other.commits;
        self.refused += other.refused;
        self.records += other.records;
        self.changes += other.changes;
        self.spent += other.spent;
        self.windows += other.windows;
        self.bills += other.bills;
        self.permits += other.permits;
        self.slots += other.slots;
        self.staying += other.staying;
        self.upgrades += other.upgrades;
        self.answers += other.answers;
        self.judged += other.judged;
        self.denied += other.denied;
        self.resets += other.resets;
        self.corrections += other.corrections;
        self.member_changes += other.member_changes;
        self.replica_spends += other.replica_spends;
        self.takeovers += other.takeovers;
        self.recoveries += other.recoveries;
        self.resent += other.resent;
    }
}
