//! This build against what releases stored and answered. `tests/released/README.md` describes the inputs.

mod answers;
mod facts;
mod script;
mod stored;
