//! Assembles the Lua in `scripts/` and runs it. The head of each file describes its keys, arguments and
//! answer.

use super::constants;
use super::error::{CallError, classify};
use super::timeouts::ABANDON_AFTER;
use super::wire::TakeScript;
use bytes::Bytes;
use fred::clients::Client;
use fred::interfaces::LuaInterface;
use fred::types::scripts::Script;
use fred::types::{Key, Value};
use std::sync::LazyLock;

/// Concatenates the named files of `scripts/`.
macro_rules! lua {
    ($($file:literal),*) => { concat!($(include_str!(concat!("scripts/", $file, ".lua"))),*) };
}

/// Concatenates the files of the script that decides requests, with the `more` files before `take.lua`.
macro_rules! take {
    ($($more:literal),*) => {
        lua!(
            "numbers", "core", "slots", "tables", "take_load", "tally", "receipt_pages", "receipts",
            "report_ids", "usage", "take_slots", $($more,)* "take", "take_save"
        )
    };
}

/// Concatenates the named files after `numbers.lua` and `sequence.lua`, which check and store a call's
/// sequence number.
macro_rules! numbered {
    ($($file:literal),*) => { lua!("numbers", "sequence", $($file),*) };
}

/// All Lua scripts, reading Redis' real clock. Tests assemble them with another clock.
pub(super) static SCRIPTS: LazyLock<Scripts> = LazyLock::new(|| Scripts::with_clock(lua!("clock")));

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
    pub(super) installation: Script,
    pub(super) heartbeat: Script,
    pub(super) admit: Script,
    pub(super) enrol: Script,
    pub(super) recovery: Script,
    pub(super) succeed: Script,
    pub(super) follow: Script,
    pub(super) publish: Script,
    pub(super) read_publication: Script,
    pub(super) set_value: Script,
    pub(super) receipt_room: Script,
    pub(super) send: Script,
    pub(super) unbilled_update: Script,
    pub(super) unbilled_remove: Script,
}

impl Scripts {
    /// Assembles all scripts, each preceded by `clock`: Lua that sets `TIME`.
    pub(super) fn with_clock(clock: &str) -> Self {
        let on_buckets = |files: &str| Script::from_lua(constants::inline(&format!("{clock}\n{files}")));
        let plain = |files: &str| Script::from_lua(format!("{clock}\n{files}"));
        Self {
            take: on_buckets(take!()),
            take_counts: on_buckets(take!("counted", "take_counts")),
            contains: on_buckets(lua!("core", "tally", "contains")),
            report: on_buckets(numbered!("core", "report")),
            prepare: on_buckets(numbered!("core", "slots", "tables", "leases", "prepare")),
            install: on_buckets(numbered!("core", "slots", "tables", "leases", "install")),
            renew: on_buckets(numbered!("core", "meta", "renew")),
            prepare_permits: on_buckets(numbered!(
                "core",
                "slots",
                "tables",
                "counted",
                "leases",
                "prepare_permits"
            )),
            install_permits: on_buckets(numbered!(
                "core",
                "slots",
                "tables",
                "counted",
                "leases",
                "install_permits"
            )),
            probe: plain(lua!("probe")),
            attach: plain(lua!("placement", "attach")),
            attach_shared: plain(lua!("attach_shared")),
            installation: plain(lua!("placement", "installation")),
            heartbeat: plain(numbered!("meta", "heartbeat")),
            admit: on_buckets(numbered!("core", "admit")),
            enrol: plain(lua!("numbers", "meta", "membership", "enrol")),
            recovery: plain(lua!("meta", "membership", "recovery")),
            succeed: on_buckets(numbered!("core", "meta", "succeed")),
            follow: plain(lua!("placement", "follow")),
            publish: on_buckets(numbered!("core", "meta", "publish")),
            read_publication: on_buckets(lua!("core", "meta", "read_publication")),
            set_value: on_buckets(numbered!("core", "set_value")),
            receipt_room: on_buckets(lua!("core", "tally", "receipt_room")),
            send: Script::from_lua(lua!("send")),
            unbilled_update: Script::from_lua(lua!("unbilled_update")),
            unbilled_remove: on_buckets(numbered!("core", "unbilled_remove")),
        }
    }

    pub(super) fn of_prepares(&self, are_permits: bool) -> &Script {
        if are_permits { &self.prepare_permits } else { &self.prepare }
    }

    pub(super) fn of_takes(&self, script: TakeScript) -> &Script {
        match script {
            TakeScript::Buckets => &self.take,
            TakeScript::Counts => &self.take_counts,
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

/// Like [`run`], but gives up after [`ABANDON_AFTER`].
pub(super) async fn run_in_time(
    client: &Client,
    script: &Script,
    call: ScriptCall,
) -> Result<Bytes, CallError> {
    let answer = tokio::time::timeout(ABANDON_AFTER, run(client, script, call)).await;
    answer.unwrap_or_else(|_| Err(CallError::no_answer(ABANDON_AFTER)))
}
