//! The daemon's use of the operating system, other than clocks: certificates from files, name look-ups that
//! outlive a timeout, and small files that are replaced whole.

pub mod dns;
pub mod durable;
pub mod tls;
