//! The pipelined stream of appends to one follower.
//!
//! By default, openraft waits for each batch's reply before it sends the next. Here, batches and their
//! replies travel in order on one HTTP/2 stream. A commit takes one round trip, and throughput is one send
//! window per round trip.

use super::client::{Client, PeerCallError, PeerLane};
use super::frames::{self, Frames};
use super::peers::Peer;
use super::wire::{self, path};
use crate::types::{AppendReply, AppendRequest};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, SinkExt, Stream, StreamExt};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The most batches that may await a reply.
const BATCHES_MAX: usize = 256;
/// Sending pauses once this many bytes await a reply.
const BYTES_MAX: usize = 8 * 1_024 * 1_024;

/// Opens the stream and returns the follower's replies.
///
/// Reads `input` only while the result is polled, and never after it is dropped. openraft shares the source
/// of `input` between successive streams.
///
/// Does not call the peer until the first batch is ready. After a failure, openraft delays that batch, which
/// is the only backoff between connection attempts.
pub(super) async fn open<S>(
    client: &Client,
    peer: &Peer,
    mut input: S,
) -> Result<impl Stream<Item = Result<AppendReply, PeerCallError>> + Send + use<S>, PeerCallError>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    let Some(first) = input.next().await else { return Ok(futures::stream::empty().left_stream()) };
    let input = futures::stream::iter([first]).chain(input);
    let (sender, body) = mpsc::channel(1);
    let window = Arc::new(SendWindow::default());
    let feeder = feed(input, sender, Arc::clone(&window)).boxed();
    let request = client.post(peer, PeerLane::Entries, path::APPEND_STREAM);
    let request = request.body(reqwest::Body::wrap_stream(body));
    let opening = client.send(peer, PeerLane::Entries, request).boxed();
    let opening =
        tokio::time::timeout(client.timing.append_timeout(), futures::future::select(opening, feeder));
    // The first batches travel with the request itself.
    let (reply, feeder) = match opening.await.map_err(|_| PeerCallError::TimedOut)? {
        Either::Left((reply, feeder)) => (reply?, Some(feeder)),
        Either::Right(((), opening)) => {
            let left = tokio::time::timeout(client.timing.append_timeout(), opening);
            (left.await.map_err(|_| PeerCallError::TimedOut)??, None)
        }
    };
    let reply = client.verify_response(peer, reply)?;
    let incoming = Frames::new(reply.bytes_stream().boxed(), wire::CALL_BYTES_MAX);
    Ok(replies(feeder, incoming, window, client.timing.append_timeout()).right_stream())
}

/// Sends batches from `input` while the window has capacity.
async fn feed<S>(mut input: S, mut sender: mpsc::Sender<Result<Bytes, Infallible>>, window: Arc<SendWindow>)
where
    S: Stream<Item = AppendRequest> + Send + Unpin,
{
    loop {
        window.wait_for_capacity().await;
        let Some(request) = input.next().await else { return };
        let frame = match frames::encode(&request) {
            Ok(frame) => frame,
            Err(error) => {
                // Ending the stream makes openraft report the failure and retry.
                quorate_logging::error!(fault = %error, "cannot encode entries for a peer");
                return;
            }
        };
        window.sent(frame.len());
        if sender.send(Ok(frame)).await.is_err() {
            return;
        }
    }
}

fn replies(
    mut feeder: Option<BoxFuture<'static, ()>>,
    incoming: Frames<impl Stream<Item = reqwest::Result<Bytes>> + Send + Unpin + 'static>,
    window: Arc<SendWindow>,
    max_wait: Duration,
) -> impl Stream<Item = Result<AppendReply, PeerCallError>> + Send {
    let mut incoming = decode_replies(incoming).boxed();
    let mut ticker = tokio::time::interval(max_wait / 4);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut ended = false;
    futures::stream::poll_fn(move |context| {
        if ended {
            return Poll::Ready(None);
        }
        if feeder.as_mut().is_some_and(|feeder| feeder.poll_unpin(context).is_ready()) {
            // Dropping the feeder closes the request body.
            feeder = None;
        }
        // The leader does not wait for the follower to close the response: no timeout covers that wait, and
        // openraft sends nothing more until this stream ends.
        if feeder.is_none() && window.oldest_age().is_none() {
            return Poll::Ready(None);
        }
        let error = match incoming.poll_next_unpin(context) {
            Poll::Ready(Some(Ok(reply))) => {
                window.acknowledged();
                return Poll::Ready(Some(Ok(reply)));
            }
            Poll::Ready(Some(Err(error))) => error,
            Poll::Ready(None) => PeerCallError::Lost("the peer has closed the stream".into()),
            Poll::Pending => {
                while ticker.poll_tick(context).is_ready() {}
                if window.oldest_age().is_none_or(|oldest_age| oldest_age < max_wait) {
                    return Poll::Pending;
                }
                PeerCallError::TimedOut
            }
        };
        ended = true;
        feeder = None;
        Poll::Ready(Some(Err(error)))
    })
}

fn decode_replies<S>(incoming: Frames<S>) -> impl Stream<Item = Result<AppendReply, PeerCallError>>
where
    S: Stream<Item = reqwest::Result<Bytes>> + Unpin,
{
    futures::stream::unfold(incoming, |mut incoming| async {
        let frame = incoming.next().await?;
        let reply = frame.and_then(|body| wire::decode(&body)).map_err(PeerCallError::from);
        Some((reply, incoming))
    })
}

/// Tracks the batches that await a reply.
#[derive(Debug, Default)]
struct SendWindow {
    waiting: Mutex<Unacknowledged>,
    shrunk: Notify,
}

#[derive(Debug, Default)]
struct Unacknowledged {
    batches: VecDeque<(Instant, usize)>,
    bytes: usize,
}

impl SendWindow {
    async fn wait_for_capacity(&self) {
        loop {
            let shrunk = self.shrunk.notified();
            {
                let waiting = self.lock();
                if waiting.batches.len() < BATCHES_MAX && waiting.bytes < BYTES_MAX {
                    return;
                }
            }
            shrunk.await;
        }
    }

    fn sent(&self, bytes: usize) {
        let mut waiting = self.lock();
        waiting.batches.push_back((Instant::now(), bytes));
        waiting.bytes = waiting.bytes.saturating_add(bytes);
    }

    fn acknowledged(&self) {
        let mut waiting = self.lock();
        if let Some((_, bytes)) = waiting.batches.pop_front() {
            waiting.bytes = waiting.bytes.saturating_sub(bytes);
        }
        drop(waiting);
        self.shrunk.notify_one();
    }

    fn oldest_age(&self) -> Option<Duration> {
        self.lock().batches.front().map(|(sent, _)| sent.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Unacknowledged> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_replies_end_with_the_last_one_even_if_the_response_stays_open() {
        let window = Arc::new(SendWindow::default());
        window.sent(1);
        let reply = frames::encode(&AppendReply::Ok(None)).unwrap();
        let response = futures::stream::iter([Ok(reply)]).chain(futures::stream::pending());
        let max_wait = Duration::from_secs(1);
        let all = replies(None, Frames::new(response, wire::CALL_BYTES_MAX), window, max_wait);
        let all = tokio::time::timeout(max_wait * 10, all.collect::<Vec<_>>()).await.unwrap();
        assert!(matches!(all[..], [Ok(Ok(None))]), "{all:?}");
    }

    #[tokio::test]
    async fn the_send_window_limits_batches_and_bytes() {
        let window = SendWindow::default();
        for _ in 0..BATCHES_MAX {
            assert!(window.wait_for_capacity().now_or_never().is_some());
            window.sent(1);
        }
        assert!(window.wait_for_capacity().now_or_never().is_none());
        window.acknowledged();
        assert!(window.wait_for_capacity().now_or_never().is_some());
        window.sent(BYTES_MAX);
        assert!(window.wait_for_capacity().now_or_never().is_none());
        for _ in 0..BATCHES_MAX {
            window.acknowledged();
        }
        assert!(window.wait_for_capacity().now_or_never().is_some());
        assert_eq!(window.oldest_age(), None);
    }
}
