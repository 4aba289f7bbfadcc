//! The daemon's use of the operating system, other than clocks: TLS configurations from certificate files,
//! cached DNS look-ups, and atomic replacement of small files.

pub mod dns;
pub mod durable;
pub mod tls;
