//! Tests that write their policies in YAML. Unit tests cannot, since the parser depends on this crate.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod customers;
mod succession;
