//! Assembles the Lua in `scripts/` and runs it. The head of each file describes its keys, arguments and
//! answer.

use super::constants;
use super::error::{CallError, classify};
use bytes::Bytes;
use fred::clients::Client;
use fred::interfaces::LuaInterface;
use fred::types::scripts::Script;
use fred::types::{Key, Value};
use std::sync::LazyLock;

/// The scripts on Redis' real clock.
pub(super) static SCRIPTS: LazyLock<Scripts> =
    LazyLock::new(|| Scripts::with_clock(include_str!("scripts/clock.lua")));

pub(super) struct Scripts {
    pub(super) take: Script,
    pub(super) take_counts: Script,
    pub(super) contains: Script,
    pub(super) report: Script,
    pub(super) prepare: Script,
    pub(super) install: Script,
    pub(super) renew: Script,
    pub(super) prepare_permits: Script,
    pub(super) install_permits: Script,
    pub(super) probe: Script,
    pub(super) attach: Script,
    pub(super) attach_shared: Script,
    pub(super) heartbeat: Script,
    pub(super) follow: Script,
    pub(super) publish: Script,
    pub(super) board: Script,
    pub(super) send: Script,
    pub(super) sign: Script,
}

impl Scripts {
    /// `clock` is Lua that sets `TIME`.
    pub(super) fn with_clock(clock: &str) -> Self {
        let core = concat!(include_str!("scripts/core.lua"), include_str!("scripts/slots.lua"));
        let on_buckets =
            |body: &str| Script::from_lua(constants::inline(&format!("{clock}\n{core}\n{body}")));
        let counted = include_str!("scripts/counted.lua");
        let on_counts = |body: &str| on_buckets(&format!("{counted}\n{body}"));
        let tally = include_str!("scripts/tally.lua");
        // Each call defines its functions anew, so it skips the files that it does not need. `take.lua`
        // returns early for uniform batches. Inside a function, Lua searches only once for each outer local.
        let take = |counting: &str| {
            let files = [
                include_str!("scripts/take.lua"),
                include_str!("scripts/take_sliding.lua"),
                include_str!("scripts/charges.lua"),
                include_str!("scripts/take_slots.lua"),
                counting,
                "if ARGV[7] and ARGV[7] ~= '' then (function()",
                tally,
                include_str!("scripts/receipt_pages.lua"),
                include_str!("scripts/receipts.lua"),
                "end)() end if ARGV[8] then (function()",
                include_str!("scripts/usage.lua"),
                "end)() end",
                include_str!("scripts/take_mixed.lua"),
            ];
            on_buckets(&files.join("\n"))
        };
        // In a block, because Lua allows only 200 locals at once.
        let counting = format!("do\n{counted}\n{}\nend", include_str!("scripts/take_counts.lua"));
        let leases = include_str!("scripts/leases.lua");
        let with_leases = |body: &str| format!("{leases}\n{body}");
        let meta = include_str!("scripts/meta.lua");
        let with_meta = |body: &str| format!("{meta}\n{body}");
        let plain = |body: &str| Script::from_lua(format!("{clock}\n{body}"));
        Self {
            take: take(""),
            take_counts: take(&counting),
            contains: on_buckets(&[tally, include_str!("scripts/contains.lua")].join("\n")),
            report: on_buckets(include_str!("scripts/report.lua")),
            prepare: on_buckets(&with_meta(&with_leases(include_str!("scripts/prepare.lua")))),
            install: on_buckets(&with_leases(include_str!("scripts/install.lua"))),
            renew: on_buckets(&with_meta(include_str!("scripts/renew.lua"))),
            prepare_permits: on_counts(&with_leases(include_str!("scripts/prepare_permits.lua"))),
            install_permits: on_counts(&with_leases(include_str!("scripts/install_permits.lua"))),
            probe: plain(include_str!("scripts/probe.lua")),
            attach: plain(include_str!("scripts/attach.lua")),
            attach_shared: plain(include_str!("scripts/attach_shared.lua")),
            heartbeat: plain(&with_meta(include_str!("scripts/heartbeat.lua"))),
            follow: plain(include_str!("scripts/follow.lua")),
            publish: on_buckets(&with_meta(include_str!("scripts/publish.lua"))),
            board: on_buckets(&with_meta(include_str!("scripts/board.lua"))),
            send: Script::from_lua(include_str!("scripts/send.lua")),
            sign: Script::from_lua(include_str!("scripts/sign.lua")),
        }
    }
}

/// A script's keys and arguments.
#[derive(Clone, Debug, Default)]
pub(super) struct ScriptCall {
    pub(super) keys: Vec<Key>,
    pub(super) args: Vec<Bytes>,
}

/// Runs a script by its digest. After `NOSCRIPT`, which means that nothing ran, sends the source with `EVAL`:
/// a separately loaded script could be flushed again before it runs.
pub(super) async fn run(client: &Client, script: &Script, call: ScriptCall) -> Result<Bytes, CallError> {
    let args: Vec<Value> = call.args.into_iter().map(Value::Bytes).collect();
    let answer = match client.evalsha(script.sha1().clone(), call.keys.clone(), args.clone()).await {
        Err(error) if error.details().starts_with("NOSCRIPT") => {
            let lua = script.lua().cloned().unwrap_or_default();
            Box::pin(client.eval(lua, call.keys, args)).await
        }
        other => other,
    };
    answer.map_err(|e| classify(&e))
}
