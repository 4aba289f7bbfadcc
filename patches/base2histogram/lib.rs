//! Gives openraft and raft-log base2histogram 0.1 in the place of 0.2.
//!
//! The first histogram of 0.2.3 or 0.2.4 builds tables for all sixteen widths, which take 25 MiB. 0.1 builds
//! only the table in use. Both libraries keep only statistics in these histograms.
//!
//! Remove this patch once a release builds its tables on demand.

pub use earlier::{AsciiChart, Histogram, PercentileStats};
