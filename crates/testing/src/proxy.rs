//! A TCP proxy that hides fields of Redis' `INFO` and delays answers, as a managed service may.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Runs until the test's runtime ends.
pub struct RedisProxy {
    pub port: u16,
    /// The number of connections so far.
    pub accepted: Arc<AtomicUsize>,
}

impl RedisProxy {
    pub async fn start(redis_port: u16, hidden: &'static [&'static str], delay: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Self { port: listener.local_addr().unwrap().port(), accepted: Arc::default() };
        let accepted = proxy.accepted.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                accepted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(relay(client, redis_port, hidden, delay));
            }
        });
        proxy
    }
}

async fn relay(mut client: TcpStream, port: u16, hidden: &[&str], delay: Duration) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut requests, mut to_client), (mut answers, mut to_server)) = (client.split(), server.split());
    let answer = async {
        // Redis writes `INFO` at once, so one read holds all of it.
        let mut buffer = Vec::with_capacity(1 << 20);
        while answers.read_buf(&mut buffer).await? > 0 {
            for field in hidden {
                let line = format!("\n{field}:");
                while let Some(at) = buffer.windows(line.len()).position(|bytes| bytes == line.as_bytes()) {
                    buffer[at + 1] = b'#';
                }
            }
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            to_client.write_all(&buffer).await?;
            buffer.clear();
        }
        Ok(())
    };
    tokio::select! {
        ended = answer => ended,
        ended = tokio::io::copy(&mut requests, &mut to_server) => ended.map(drop),
    }
}
