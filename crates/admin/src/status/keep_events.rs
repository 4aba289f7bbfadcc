//! Saves the status page's new events to disk in the background, so that a slow or full disk delays no
//! status.

use crate::Admin;
use crate::overview::event_file;
use std::io;
use tokio::task::JoinHandle;

#[derive(Default)]
pub struct EventSaver {
    /// What is on disk: the id of the newest event, the customers' revision, and the number of the last
    /// erasure.
    saved: (u64, u64, u64),
    running: Option<JoinHandle<io::Result<(u64, u64, u64)>>>,
    is_failing: bool,
}

impl EventSaver {
    /// Starts a write if there are unsaved events and none is running.
    pub async fn step(&mut self, admin: &Admin) {
        if self.running.as_ref().is_some_and(|write| !write.is_finished()) {
            return;
        }
        self.join().await;
        let data = admin.overview.data();
        let newest = (
            data.journal.events().next_back().map_or(0, |event| event.id),
            data.journal.seen_customers,
            data.journal.seen_erasure,
        );
        if newest != self.saved {
            let (data_dir, journal) = (admin.config().data_dir.clone(), data.journal.clone());
            let write = move || event_file::save(&data_dir, &journal).map(|()| newest);
            self.running = Some(tokio::task::spawn_blocking(write));
        }
    }

    /// Saves the remaining events.
    pub async fn finish(mut self, admin: &Admin) {
        self.join().await;
        self.step(admin).await;
        self.join().await;
    }

    async fn join(&mut self) {
        let Some(write) = self.running.take() else { return };
        match write.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(newest) => (self.saved, self.is_failing) = (newest, false),
            Err(_) if self.is_failing => {}
            Err(error) => {
                quorate_logging::warn!(%error, "cannot save events in `data_dir`; they stay in memory until it works");
                self.is_failing = true;
            }
        }
    }
}
