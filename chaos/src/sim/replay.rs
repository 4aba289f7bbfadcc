//! Replays a trace of requests against a healthy cluster, and measures waits, denials and lease requests.

mod answer;
pub(super) mod command;
mod figures;
mod ideal;
mod limit;
mod long_tail;
mod passes;
mod trace;
