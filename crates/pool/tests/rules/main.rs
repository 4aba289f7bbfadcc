//! The pool's rules, driven by plain operations. The simulation in `chaos/` checks the bound under faults,
//! and what callers get.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod balances;
mod books;
mod changes;
mod corrections;
mod counted;
mod customers;
mod dated;
mod debts;
mod erasure;
mod gaps;
mod histories;
mod kept;
mod kept_standing;
mod loans;
mod members;
mod permits;
mod prepaid;
mod proposing;
mod quotas;
mod raises;
mod recovery;
mod replay;
mod resets;
mod restarts;
mod restore;
mod room;
mod rules;
mod scheduled;
mod schedules;
mod set_backs;
mod sharing;
mod slots;
mod standing;
mod staying;
mod trail;
mod unpooled;
mod walks;
mod windows;
mod witness;
mod zones;

/// The last feature level at which some rules were others. Its logs must replay as they did.
const LEVEL_OF_0_5_0: u32 = 8;
