//! Finds free ports for `quorate dev --base-port 0`.

use super::NETWORK_PORT;
use std::net::{Ipv4Addr, TcpListener};

/// The ports to choose from. Systems take the ports of outgoing connections from above this range.
const RANGE: std::ops::Range<u16> = 10_000..15_000;
/// The ports in one block: enough for the most regions and a witness.
const BLOCK: u16 = 100;

/// Finds a block of free ports. Returns its first port, and the bound listener of the endpoint that simulates
/// partitions. That listener keeps other runs out of the block.
pub fn pick(host: Ipv4Addr) -> anyhow::Result<(u16, TcpListener)> {
    let bind = |port: u16| TcpListener::bind((host, port)).ok();
    let found = RANGE.step_by(BLOCK.into()).find_map(|base| {
        let listener = bind(base + NETWORK_PORT)?;
        let mut others = (0..BLOCK).filter(|offset| *offset != NETWORK_PORT);
        others.all(|offset| bind(base + offset).is_some()).then_some((base, listener))
    });
    found.ok_or_else(|| {
        anyhow::anyhow!("--base-port 0: no {BLOCK} ports in a row are free in {RANGE:?}; name a first port")
    })
}
