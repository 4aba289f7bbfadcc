//! The protocol between regions and its client: HTTP/2, mutual TLS, and postcard bodies behind a version
//! byte.

mod append;
pub(super) mod certificate;
pub(super) mod client;
pub(super) mod frames;
pub(super) mod peers;
mod rpc;
#[cfg(test)]
mod samples;
pub(super) mod wire;
