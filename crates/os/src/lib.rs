//! What the daemon needs of its host beside clocks: certificates from files, name look-ups that outlive a
//! timeout, and small files that are replaced whole.

pub mod dns;
pub mod durable;
pub mod tls;
