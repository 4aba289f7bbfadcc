//! Fans state changes out to the readers of `/v1/events`.
//!
//! The feed keeps one JSON document, which the daemon publishes once a second. A reader first gets the whole
//! document, then JSON merge patches (RFC 7396) and events. All readers share one ring of messages, so a slow
//! reader costs no memory. A reader that falls behind the ring gets the whole document again.

use crate::state::Event;
use axum::body::Bytes;
use futures::Stream;
use serde_json::{Map, Value};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The most concurrent readers.
pub const STREAMS_MAX: usize = 32;
/// The most messages in the ring buffer, from which reconnecting readers catch up.
const MESSAGES_MAX: usize = 256;
/// An idle stream sends a comment this often, so that the reader and proxies keep the connection open.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The reconnection delay that readers are told to use.
const RETRY_MS: u64 = 2_000;

/// The daemon's state as a JSON document, and the stream of its changes for the readers of `/v1/events`.
#[derive(Debug)]
pub struct Feed {
    ring: Mutex<Ring>,
    /// The number of the newest message; `None` once the feed is closed.
    latest: watch::Sender<Option<u64>>,
    /// One permit for each open stream, up to [`STREAMS_MAX`].
    slots: Arc<Semaphore>,
}

/// The current document, and a ring buffer of the newest messages.
#[derive(Debug)]
struct Ring {
    /// A random prefix of the message ids. It differs for each start of the daemon, because message numbers
    /// then restart.
    incarnation: u64,
    /// The number of the newest message.
    last: u64,
    /// The newest messages with their consecutive numbers, oldest first.
    messages: VecDeque<(u64, Bytes)>,
    document: Value,
}

impl Default for Feed {
    fn default() -> Self {
        let ring =
            Ring { incarnation: rand::random(), last: 0, messages: VecDeque::new(), document: Value::Null };
        let slots = Arc::new(Semaphore::new(STREAMS_MAX));
        Self { ring: Mutex::new(ring), latest: watch::Sender::new(Some(0)), slots }
    }
}

impl Feed {
    /// Replaces the document and sends readers the difference.
    pub fn publish(&self, document: Value) {
        let mut ring = self.ring();
        if let Some(patch) = merge_patch(&ring.document, &document) {
            ring.document = document;
            self.push(&mut ring, "patch", &patch);
        }
    }

    /// Sends events to all readers.
    pub fn publish_events(&self, events: &[Event]) {
        let mut ring = self.ring();
        for event in events {
            self.push(&mut ring, "event", &serde_json::to_value(event).unwrap_or_default());
        }
    }

    /// Drops the buffered messages. A reader that would have resumed from them gets the whole document.
    pub fn drop_messages(&self) {
        self.ring().messages.clear();
    }

    /// True if at least one stream is open.
    #[must_use]
    pub fn has_readers(&self) -> bool {
        self.slots.available_permits() < STREAMS_MAX
    }

    /// Ends all current and future streams.
    pub fn close(&self) {
        self.latest.send_replace(None);
    }

    /// Opens a stream of server-sent events (WHATWG HTML, section 9.2). `last` is a reconnecting reader's
    /// `Last-Event-ID`. Returns `None` if [`STREAMS_MAX`] streams are open.
    pub fn subscribe(self: &Arc<Self>, last: Option<&str>) -> Option<impl Stream<Item = Bytes> + use<>> {
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok()?;
        let reader = Reader {
            feed: Arc::clone(self),
            next: last.and_then(|last| self.ring().after(last)),
            latest: self.latest.subscribe(),
            begun: false,
            _slot: slot,
        };
        Some(futures::stream::unfold(reader, |mut reader| async {
            let bytes = reader.next().await?;
            Some((bytes, reader))
        }))
    }

    fn push(&self, ring: &mut Ring, name: &str, data: &Value) {
        ring.last = ring.last.saturating_add(1);
        let message = message(name, &ring.id(ring.last), data);
        if ring.messages.len() >= MESSAGES_MAX {
            ring.messages.pop_front();
        }
        ring.messages.push_back((ring.last, message));
        let last = ring.last;
        self.latest.send_if_modified(|latest| latest.is_some() && latest.replace(last) != Some(last));
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ring {
    fn id(&self, number: u64) -> String {
        format!("{:016x}-{number}", self.incarnation)
    }

    /// The number of the message that follows the one with this `id`. `None` if the id is unknown, or a
    /// reader that resumed there would miss a message.
    fn after(&self, id: &str) -> Option<u64> {
        let (incarnation, number) = id.split_once('-')?;
        let number: u64 = number.parse().ok()?;
        let same = u64::from_str_radix(incarnation, 16) == Ok(self.incarnation);
        let next = number.checked_add(1)?;
        let kept = next > self.last || self.messages.front().is_some_and(|(first, _)| *first <= next);
        (same && number <= self.last && kept).then_some(next)
    }
}

/// A reader's position in the feed.
struct Reader {
    feed: Arc<Feed>,
    /// The number of the next message; `None` if the reader needs the whole document.
    next: Option<u64>,
    latest: watch::Receiver<Option<u64>>,
    /// Whether the stream's opening `retry:` line has been sent.
    begun: bool,
    _slot: OwnedSemaphorePermit,
}

impl Reader {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            self.latest.borrow_and_update().as_ref()?;
            let mut bytes =
                if self.begun { Vec::new() } else { format!("retry: {RETRY_MS}\n\n").into_bytes() };
            self.begun = true;
            self.catch_up(&mut bytes);
            if !bytes.is_empty() {
                return Some(bytes.into());
            }
            match tokio::time::timeout(KEEP_ALIVE, self.latest.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return None,
                Err(_) => return Some(Bytes::from_static(b": the line is alive\n\n")),
            }
        }
    }

    /// Appends to `bytes` the messages that the reader has not seen, or the whole document if some of them
    /// are gone.
    fn catch_up(&mut self, bytes: &mut Vec<u8>) {
        let ring = self.feed.ring();
        let first = ring.messages.front().map_or(ring.last.saturating_add(1), |(number, _)| *number);
        match self.next.filter(|next| *next >= first) {
            Some(next) => {
                let new = ring.messages.iter().filter(|(number, _)| *number >= next);
                new.for_each(|(_, message)| bytes.extend_from_slice(message));
            }
            None => bytes.extend_from_slice(&message("state", &ring.id(ring.last), &ring.document)),
        }
        self.next = Some(ring.last.saturating_add(1));
    }
}

/// Formats one server-sent event. Compact JSON has no line breaks, so one `data` line suffices.
fn message(name: &str, id: &str, data: &Value) -> Bytes {
    format!("event: {name}\nid: {id}\ndata: {data}\n\n").into()
}

/// The JSON merge patch (RFC 7396) from one document to another, or `None` if they are equal. A null field
/// counts as an absent one.
fn merge_patch(from: &Value, to: &Value) -> Option<Value> {
    let (Value::Object(from), Value::Object(to)) = (from, to) else {
        return (from != to).then(|| to.clone());
    };
    let mut patch = Map::new();
    for (key, value) in to {
        let known = from.get(key).unwrap_or(&Value::Null);
        if let Some(change) = merge_patch(known, value) {
            patch.insert(key.clone(), change);
        }
    }
    for key in from.keys().filter(|key| !to.contains_key(*key)) {
        patch.insert(key.clone(), Value::Null);
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt as _;
    use serde_json::json;
    use std::pin::pin;

    /// Applies a patch as in RFC 7396, section 2.
    fn apply(target: &mut Value, patch: &Value) {
        let Value::Object(patch) = patch else {
            *target = patch.clone();
            return;
        };
        if !target.is_object() {
            *target = json!({});
        }
        let fields = target.as_object_mut().unwrap();
        for (key, value) in patch {
            if value.is_null() {
                fields.remove(key);
            } else {
                apply(fields.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
    }

    #[test]
    fn patches_turn_one_document_into_the_other() {
        let documents = [
            json!({}),
            json!({"a": 1, "b": {"c": [1, 2], "d": "x"}}),
            json!({"a": 1, "b": {"c": [1], "e": true}}),
            json!({"b": 7}),
            json!({"b": {"c": {"d": {}}}}),
        ];
        for from in &documents {
            for to in &documents {
                let mut made = from.clone();
                if let Some(patch) = merge_patch(from, to) {
                    apply(&mut made, &patch);
                }
                assert_eq!(&made, to, "{from} to {to}");
                assert_eq!(merge_patch(from, to).is_none(), from == to);
            }
        }
    }

    fn text(bytes: Option<Bytes>) -> String {
        String::from_utf8(bytes.unwrap().to_vec()).unwrap()
    }

    fn last_id(text: &str) -> String {
        text.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn readers_get_the_document_then_changes_and_events() {
        let feed = Arc::new(Feed::default());
        feed.publish(json!({"a": 1, "b": 2}));
        let mut stream = pin!(feed.subscribe(None).unwrap());
        let first = text(stream.next().await);
        assert!(first.starts_with("retry: 2000\n\nevent: state\nid: "), "{first}");
        assert!(first.ends_with("data: {\"a\":1,\"b\":2}\n\n"), "{first}");
        feed.publish(json!({"a": 1, "b": 2}));
        feed.publish(json!({"a": 1, "b": 3}));
        feed.publish_events(&[Event { id: 4, text: "line one\nline two".into(), ..Event::default() }]);
        let next = text(stream.next().await);
        assert!(next.starts_with("event: patch\n") && next.contains("data: {\"b\":3}\n\n"), "{next}");
        assert!(next.contains("event: event\n") && next.contains(r"line one\nline two"), "{next}");
        assert_eq!(text(stream.next().await), ": the line is alive\n\n", "after some silence");
        feed.close();
        assert!(stream.next().await.is_none());
        assert!(pin!(feed.subscribe(None).unwrap()).next().await.is_none());
    }

    #[tokio::test]
    async fn a_reconnecting_reader_misses_nothing() {
        let feed = Arc::new(Feed::default());
        feed.publish(json!({"n": 0}));
        let id = last_id(&text(pin!(feed.subscribe(None).unwrap()).next().await));
        feed.publish(json!({"n": 1}));
        feed.publish(json!({"n": 2}));
        let back = text(pin!(feed.subscribe(Some(&id)).unwrap()).next().await);
        assert!(!back.contains("event: state") && back.matches("event: patch").count() == 2, "{back}");
        for invalid in ["", "x", "1-2", &format!("{id}9"), "ffffffffffffffff-1"] {
            let whole = text(pin!(feed.subscribe(Some(invalid)).unwrap()).next().await);
            assert!(whole.contains("event: state"), "{invalid}: {whole}");
        }
        for n in 3..=MESSAGES_MAX + 3 {
            feed.publish(json!({"n": n}));
        }
        let late = text(pin!(feed.subscribe(Some(&id)).unwrap()).next().await);
        assert!(late.contains("event: state"), "the ring has dropped that id: {late}");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_the_document_again() {
        let feed = Arc::new(Feed::default());
        feed.publish(json!({"n": 0}));
        let mut slow = pin!(feed.subscribe(None).unwrap());
        slow.next().await.unwrap();
        for n in 0..=MESSAGES_MAX * 2 {
            feed.publish(json!({"n": n + 1}));
        }
        let whole = text(slow.next().await);
        assert_eq!(whole.matches("event: ").count(), 1, "{whole}");
        assert!(whole.contains("event: state"), "{whole}");
    }

    #[test]
    fn streams_are_limited() {
        let feed = Arc::new(Feed::default());
        assert!(!feed.has_readers());
        let streams: Vec<_> = (0..STREAMS_MAX).map(|_| feed.subscribe(None).unwrap()).collect();
        assert!(feed.subscribe(None).is_none() && feed.has_readers());
        drop(streams);
        assert!(feed.subscribe(None).is_some() && !feed.has_readers());
    }
}
