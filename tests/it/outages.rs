//! What callers get, and are charged, while Redis is slow, away or failing over.

mod counting;
mod late;
mod line;
