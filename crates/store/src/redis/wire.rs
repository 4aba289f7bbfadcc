//! The wire format between the daemon and its Lua scripts in Redis: packed little-endian doubles.

mod answers;
mod batch;
mod calls;
mod encoding;
mod histories;
mod installation;
mod membership;
mod receipts;
mod replicas;
mod taken;
pub(super) mod usage;

pub(super) use answers::{
    AttachAnswer, DATA_KEPT, DATA_LOST, HeartbeatAnswer, KeyCount, NOT_STARTED, OWNED_BY_OTHER,
    decode_attach, decode_contains, decode_heartbeat, decode_install, decode_prepare, decode_prepare_permits,
    decode_probe, decode_time,
};
pub(super) use batch::{CallOptions, TAKES_MAX, TakeBatch, TakeScript};
pub(super) use calls::{AttachCall, DatasetMark, KeyPrefix, SessionKeys};
pub(super) use encoding::AnswerReader;
pub(super) use installation::{FoundTraces, decode_record_write, decode_traces};
pub(super) use membership::{
    MembershipStep, RecoveryCall, decode_deposits, decode_membership_answer, decode_numbers, decode_open,
    decode_term, resent_range,
};
pub(super) use receipts::decode_receipt_room;
pub(super) use replicas::{MetaKey, decode_meta, decode_publication};
pub(super) use taken::{BatchLayout, decode_take, is_numbered, lacks_legacy_receipt_keys, lacks_setrange};
pub(super) use usage::AnswerCopy;
