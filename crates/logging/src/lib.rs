//! Logging macros that give each line a stable target (the module name that operators filter by), and checks
//! of log filters.
//!
//! A line of the module `quorate_raft::batcher` has the target `quorate::raft::batcher`, so that filters and
//! queries do not depend on how the source is divided into crates. All of the daemon's code therefore logs
//! with this crate's macros, and not with those of `tracing`.

pub mod filter;
#[doc(hidden)]
pub mod target;
pub mod text;

#[doc(hidden)]
pub use tracing;

#[doc(hidden)]
#[macro_export]
macro_rules! event {
    ($level:ident, name: $name:expr, $($line:tt)+) => {
        $crate::tracing::event!(name: $name, target: $crate::target!(), $crate::tracing::Level::$level, $($line)+)
    };
    ($level:ident, target: $target:expr, $($line:tt)+) => {
        $crate::tracing::event!(target: $target, $crate::tracing::Level::$level, $($line)+)
    };
    ($level:ident, $($line:tt)+) => {
        $crate::tracing::event!(target: $crate::target!(), $crate::tracing::Level::$level, $($line)+)
    };
}

/// Like `tracing::error!`, under the module's [target](crate).
#[macro_export]
macro_rules! error {
    ($($line:tt)+) => { $crate::event!(ERROR, $($line)+) };
}

/// Like `tracing::warn!`, under the module's [target](crate).
#[macro_export]
macro_rules! warn {
    ($($line:tt)+) => { $crate::event!(WARN, $($line)+) };
}

/// Like `tracing::info!`, under the module's [target](crate).
#[macro_export]
macro_rules! info {
    ($($line:tt)+) => { $crate::event!(INFO, $($line)+) };
}

/// Like `tracing::debug!`, under the module's [target](crate).
#[macro_export]
macro_rules! debug {
    ($($line:tt)+) => { $crate::event!(DEBUG, $($line)+) };
}

/// Like `tracing::trace!`, under the module's [target](crate).
#[macro_export]
macro_rules! trace {
    ($($line:tt)+) => { $crate::event!(TRACE, $($line)+) };
}
