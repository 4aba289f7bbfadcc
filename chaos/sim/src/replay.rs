//! Replays a trace of requests against a healthy cluster, and measures waits, denials and lease requests.
//! Tests drive the same cluster with a [`Script`](script::Script).

pub(super) mod answer;
pub(super) mod cluster;
pub mod command;
pub(super) mod figures;
pub(super) mod ideal;
pub(super) mod limit;
pub(super) mod long_tail;
mod passes;
pub(super) mod script;
pub mod trace;
