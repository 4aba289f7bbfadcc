//! Checks `deploy/` with systemd, promtool, Docker Compose, hadolint and openssl. Its ports, keys and
//! metrics must also match the daemon's. `tests/kubernetes` checks the chart.

mod compose;
mod prometheus;
mod systemd;
