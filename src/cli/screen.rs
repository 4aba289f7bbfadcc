//! Polls `/v1/state` and prints it: in place on a terminal, otherwise one update after another.

use super::client;
use anyhow::{Context as _, bail};
use quorate_server::state::DaemonState;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The options of [`poll`].
#[derive(Clone, Copy, Debug)]
pub struct Polling {
    /// The number of updates; `None` polls until interrupted.
    pub count: Option<u64>,
    /// Whether each update overwrites the previous one, if the output is a terminal.
    pub redraw: bool,
}

/// Polls `/v1/state` and prints the output of `describe`, which receives the parsed state and its JSON.
/// Returns the last state.
///
/// # Errors
/// The first request or a write fails. Later request failures are printed and retried.
pub async fn poll(
    admin: &client::AdminArgs,
    polling: Polling,
    mut describe: impl FnMut(&DaemonState, &str) -> String,
) -> anyhow::Result<DaemonState> {
    let (http, base) = (admin.endpoint.http()?, admin.endpoint.base()?);
    let (mut state, mut text) = get(admin, &http, &base).await?;
    let mut done = 0_u64;
    loop {
        let shown =
            show(&describe(&state, &text), polling.redraw && std::io::stdout().is_terminal(), done == 0);
        match shown {
            Ok(()) => {}
            // A closed pipe ends the command quietly.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(state),
            Err(error) => bail!("standard output: {error}; what was written is not all"),
        }
        done = done.saturating_add(1);
        if polling.count.is_some_and(|count| done >= count) {
            return Ok(state);
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(state),
        }
        match get(admin, &http, &base).await {
            Ok(next) => (state, text) = next,
            Err(error) => errln!("quorate: {error:#}"),
        }
    }
}

fn show(text: &str, redraw: bool, first: bool) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    let text = if out.is_terminal() { &super::out::for_terminal(text) } else { text };
    if redraw {
        // Disable wrapping and erase line by line, which avoids flicker.
        let clear = if first { "\x1b[2J" } else { "" };
        let lines: String = text.lines().map(|line| format!("{line}\x1b[K\r\n")).collect();
        write!(out, "\x1b[?7l{clear}\x1b[H{lines}\x1b[J\x1b[?7h")?;
    } else {
        writeln!(out, "{text}")?;
    }
    out.flush()
}

async fn get(
    admin: &client::AdminArgs,
    http: &reqwest::Client,
    base: &str,
) -> anyhow::Result<(DaemonState, String)> {
    let answer = admin.get(http, &format!("{base}/v1/state")).await?;
    let status = answer.status();
    let text = answer.text().await.with_context(|| format!("the answer of {base} broke off"))?;
    if status == reqwest::StatusCode::SERVICE_UNAVAILABLE {
        bail!("{base} is not ready: {}", client::detail(&text));
    }
    if status == reqwest::StatusCode::MISDIRECTED_REQUEST {
        bail!("{base} answered {status}: {}", client::detail(&text));
    }
    if !status.is_success() {
        bail!("{base} answered {status}: {}; give --admin a region's admin address", client::detail(&text));
    }
    let state = serde_json::from_str(&text)
        .with_context(|| format!("{base} did not answer with a region's state"))?;
    Ok((state, text))
}

/// Formats a rate given in thousandths of a token per second.
#[must_use]
pub fn rate(milli: u64) -> String {
    match milli {
        0 => "0/s".into(),
        1..1_000 => format!("0.{milli:03}/s"),
        1_000..100_000 => format!("{}.{}/s", milli / 1_000, milli % 1_000 / 100),
        _ => format!("{}/s", milli / 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_rates_get_more_decimals() {
        let all = [0, 7, 999, 1_000, 99_960, 100_000, 2_500_000].map(rate);
        assert_eq!(all, ["0/s", "0.007/s", "0.999/s", "1.0/s", "99.9/s", "100/s", "2500/s"]);
    }
}
