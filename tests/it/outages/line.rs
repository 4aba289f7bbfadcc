//! A line to Redis that can hold answers back, or hang up on a command.

use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    None,
    /// A connection that sends these bytes gets no answers until the fault ends.
    HoldsAfter(&'static str),
    HangsUpOn(&'static str),
    /// Redis gets these bytes, and the line hangs up instead of answering.
    LosesAnswerTo(&'static str),
}

/// Runs until the test's runtime ends.
pub struct Line {
    pub address: SocketAddr,
    fault: watch::Sender<Fault>,
}

impl Line {
    pub async fn to(redis: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, (fault, faults)) = (listener.local_addr().unwrap(), watch::channel(Fault::None));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, redis, faults.clone()));
            }
        });
        Self { address, fault }
    }

    pub fn set(&self, fault: Fault) {
        self.fault.send_replace(fault);
    }
}

async fn relay(
    mut client: TcpStream,
    to: SocketAddr,
    mut faults: watch::Receiver<Fault>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(to).await?;
    let (mut is_held, mut is_lost) = (false, false);
    loop {
        let (mut request, mut answer) = (Vec::with_capacity(1 << 16), Vec::with_capacity(1 << 16));
        let read = tokio::select! {
            biased;
            Ok(()) = faults.changed() => {
                is_held = false;
                continue;
            }
            read = client.read_buf(&mut request) => read?,
            read = server.read_buf(&mut answer), if !is_held => read?,
        };
        let has = |text| String::from_utf8_lossy(&request).contains(text);
        match *faults.borrow() {
            _ if read == 0 => return Ok(()),
            Fault::HangsUpOn(text) if has(text) => return Ok(()),
            Fault::HoldsAfter(text) => is_held |= has(text),
            Fault::LosesAnswerTo(text) => is_lost |= has(text),
            _ => {}
        }
        server.write_all(&request).await?;
        if is_lost {
            return Ok(());
        }
        client.write_all(&answer).await?;
    }
}
