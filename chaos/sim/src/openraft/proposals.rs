//! R3: compares the answer to each numbered proposal with the entries that were applied.

use quorate_pool::{Entry, Join, Op, RegionId};
use quorate_raft::ProposeError;
use std::collections::BTreeMap;

/// All test proposals, by nonce.
#[derive(Debug, Default)]
pub struct Proposals {
    next: u64,
    all: BTreeMap<u64, Proposal>,
}

#[derive(Debug, Default)]
struct Proposal {
    /// `None` until the proposer gets an answer, which never happens if its daemon crashes.
    answer: Option<Result<(), ProposeError>>,
    /// The proposal was applied and took effect.
    done: bool,
    /// The proposal was committed but refused, because its stamp was from another term.
    refused: bool,
}

/// The number of proposals by answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposalCounts {
    /// Confirmed as applied.
    pub done: u64,
    /// Reported as not sent.
    pub not_sent: u64,
    /// Reported as unknown, or never answered.
    pub unknown: u64,
    /// The unknown proposals that were applied.
    pub unknown_applied: u64,
    /// Refused for a stale stamp.
    pub refused: u64,
}

impl Proposals {
    /// The next nonce and its operation. The operation is a no-op, because no region has this epoch.
    pub fn next(&mut self) -> (u64, Op) {
        self.next += 1;
        let nonce = self.next;
        self.all.insert(nonce, Proposal::default());
        (nonce, Op::Join(Join { region: RegionId(0), previous: u64::MAX, nonce }))
    }

    /// Records the proposer's answer.
    ///
    /// # Errors
    /// If the answer contradicts the log.
    pub fn answered(&mut self, nonce: u64, outcome: Result<(), ProposeError>) -> Result<(), String> {
        let proposal = self.all.entry(nonce).or_default();
        proposal.answer = Some(outcome);
        proposal.check(nonce)
    }

    /// Records the first application of an entry on any node.
    ///
    /// # Errors
    /// If the entry contradicts an earlier answer.
    pub fn applied(&mut self, term: u64, entry: &Entry) -> Result<(), String> {
        for op in &entry.ops {
            let Op::Join(Join { previous: u64::MAX, nonce, .. }) = op else { continue };
            let Some(proposal) = self.all.get_mut(nonce) else { continue };
            let done = entry.stamp.term == term;
            proposal.done |= done;
            proposal.refused |= !done;
            proposal.check(*nonce)?;
        }
        Ok(())
    }

    #[must_use]
    pub fn counts(&self) -> ProposalCounts {
        let mut counts = ProposalCounts::default();
        for proposal in self.all.values() {
            match proposal.answer {
                Some(Ok(())) => counts.done += 1,
                Some(Err(
                    ProposeError::NotSent { .. } | ProposeError::TooLarge | ProposeError::TooNew { .. },
                )) => counts.not_sent += 1,
                Some(Err(ProposeError::Refused)) => counts.refused += 1,
                Some(Err(ProposeError::Unknown)) | None => {
                    counts.unknown += 1;
                    counts.unknown_applied += u64::from(proposal.done);
                }
            }
        }
        counts
    }
}

impl Proposal {
    fn check(&self, nonce: u64) -> Result<(), String> {
        let holds = match self.answer {
            // The leader answers only after applying the entry.
            Some(Ok(())) => self.done,
            Some(Err(
                ProposeError::NotSent { .. } | ProposeError::TooLarge | ProposeError::TooNew { .. },
            )) => !self.done && !self.refused,
            Some(Err(ProposeError::Refused)) => self.refused && !self.done,
            Some(Err(ProposeError::Unknown)) | None => true,
        };
        if holds { Ok(()) } else { Err(format!("R3: what became of proposal {nonce}: {self:?}")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_pool::Stamp;
    use quorate_quota::amount::Micros;

    fn entry(term: u64, op: Op) -> Entry {
        Entry { stamp: Stamp { term, raft_time: Micros::ZERO }, ops: vec![op] }
    }

    #[test]
    fn answers_that_contradict_the_log_are_detected() {
        let not_sent = Err(ProposeError::NotSent { retry: true });
        let mut proposals = Proposals::default();
        let (early, _) = proposals.next();
        assert!(proposals.answered(early, Ok(())).is_err(), "done, and never applied");
        let (lost, op) = proposals.next();
        assert_eq!(proposals.answered(lost, not_sent), Ok(()));
        assert!(proposals.applied(3, &entry(3, op)).is_err(), "applied, though it was not sent");
        let (late, op) = proposals.next();
        assert_eq!(proposals.applied(3, &entry(3, op)), Ok(()));
        assert!(proposals.answered(late, not_sent).is_err());
        let (stale, op) = proposals.next();
        assert_eq!(proposals.applied(4, &entry(3, op)), Ok(()));
        assert_eq!(proposals.answered(stale, Err(ProposeError::Refused)), Ok(()));
        assert!(proposals.answered(stale, Ok(())).is_err(), "it had no effect");
        let (unknown, op) = proposals.next();
        assert_eq!(proposals.answered(unknown, Err(ProposeError::Unknown)), Ok(()));
        assert_eq!(proposals.applied(3, &entry(3, op)), Ok(()));
        assert_eq!(proposals.counts().unknown_applied, 1);
    }
}
