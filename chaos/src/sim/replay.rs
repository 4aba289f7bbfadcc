//! Replays a trace of requests against a healthy cluster, and measures waits, denials and lease requests.
//! Tests drive the same cluster with a [`Script`](script::Script).

mod answer;
mod cluster;
pub(super) mod command;
mod figures;
mod ideal;
mod limit;
mod long_tail;
mod passes;
pub(super) mod script;
mod trace;
