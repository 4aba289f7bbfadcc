//! Wraps a connection's socket for hyper, to batch writes and to mask gRPC's `:authority`.

use super::authority::AuthorityMask;
use super::head_timer::HeadTimer;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection's socket as hyper sees it. The wrapper hides the socket's support for vectored writes, so
/// that `h2` batches responses.
///
/// On a vectored stream, `h2` does not copy a message of 256 bytes or more, and flushes it before it buffers
/// the next. That costs a system call and a TCP segment per response, since most have about 300 bytes. On
/// other streams it copies messages of up to 1 KiB, so all ready responses share one write.
pub(super) struct HttpStream<S> {
    stream: S,
    /// Overwrites the `:authority` header. Set only for gRPC, because the other listeners check the host
    /// name.
    mask: Option<AuthorityMask>,
    /// The timer of the request headers, which is told when bytes arrive.
    head: HeadTimer,
    /// Whether the pending write has already yielded to the worker's other tasks.
    has_yielded: bool,
}

impl<S> HttpStream<S> {
    pub(super) fn new(stream: S, mask: Option<AuthorityMask>, head: HeadTimer) -> Self {
        Self { stream, mask, head, has_yielded: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HttpStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, mask, head, .. } = &mut *self;
        let read = match mask {
            Some(mask) => mask.poll_read(stream, cx, to),
            None => Pin::new(stream).poll_read(cx, to),
        };
        if read.is_ready() {
            head.bytes_arrived();
        }
        read
    }
}

/// Leaves [`AsyncWrite::is_write_vectored`] at its default, false.
impl<S: AsyncWrite + Unpin> AsyncWrite for HttpStream<S> {
    /// Yields once before writing, so that a worker first builds all responses that are ready and then sends
    /// them all. If the worker alternated between the two, its code and the kernel's would evict each other
    /// from the CPU caches.
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        // gRPC does not yield, because its responses share their writes anyway.
        self.has_yielded = !self.has_yielded && self.mask.is_none();
        if self.has_yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_write(cx, from)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;
    use tokio::io::AsyncWriteExt as _;

    #[tokio::test]
    async fn tasks_that_are_ready_together_all_run_before_the_first_writes() {
        let steps = Arc::new(Mutex::new(Vec::new()));
        let respond = |_| {
            let steps = Arc::clone(&steps);
            tokio::spawn(async move {
                let mut stream = HttpStream::new(Vec::new(), None, HeadTimer::new(Duration::ZERO));
                steps.lock().unwrap().push("built");
                stream.write_all(b"response").await.unwrap();
                steps.lock().unwrap().push("sent");
                stream.stream
            })
        };
        let written = join_all((0..2).map(respond)).await;
        assert!(written.into_iter().all(|bytes| bytes.unwrap() == b"response"));
        assert_eq!(*steps.lock().unwrap(), ["built", "built", "sent", "sent"]);
    }
}
