//! Asks the Sentinels for the primary, over one connection to each.

use super::connection::{Address, ConnectionTask, ask};
use super::dialer::Dialer;
use super::error::CallError;
use fred::clients::Client;
use fred::types::Value;
use futures::stream::{self, Stream, StreamExt};
use std::time::Duration;
use tokio::time::sleep;

/// How long to wait before asking a Sentinel again after it has failed.
const LONG_PAUSE: Duration = Duration::from_secs(2);

/// The primary that a Sentinel names, or why it names none.
pub(super) type SentinelAnswer = Result<Address, CallError>;

/// Returns the pause before a Sentinel is asked again.
pub(super) type Interval<'a> = &'a (dyn Fn() -> Duration + Sync);

/// The primary that most of the answering Sentinels name.
#[derive(Clone)]
pub(super) struct SentinelMajority {
    pub(super) named: SentinelAnswer,
    /// More than half of all configured Sentinels name this primary.
    pub(super) is_majority: bool,
}

/// One Sentinel, which is asked over one connection.
struct Sentinel<'a> {
    dialer: &'a Dialer,
    address: &'a Address,
    service: &'a str,
    connection: Option<(Client, ConnectionTask)>,
}

impl Sentinel<'_> {
    async fn ask(&mut self) -> SentinelAnswer {
        // The connection is put back only after an answer.
        let (client, task) = match self.connection.take() {
            Some(connection) => connection,
            None => self.dialer.dial_sentinel(self.address).await?,
        };
        let arguments: Vec<Value> = vec!["GET-MASTER-ADDR-BY-NAME".into(), self.service.into()];
        let answer: Option<(String, u16)> = ask(&client, "SENTINEL", arguments).await?;
        self.connection = Some((client, task));
        let (host, port) =
            answer.ok_or_else(|| CallError::Unknown("knows no primary of that name".to_owned()))?;
        Ok(Address::Tcp(host, port))
    }
}

/// Asks each Sentinel about once per `interval`. After each answer, yields the primary that most of them
/// name, once that is decided.
pub(super) fn poll<'a>(
    dialer: &'a Dialer,
    sentinels: &'a [Address],
    service: &'a str,
    interval: Interval<'a>,
) -> impl Stream<Item = SentinelMajority> + Unpin + Send {
    let mut latest = vec![None; sentinels.len()];
    let each = sentinels.iter().enumerate().map(|(index, address)| {
        let ask = move |(mut sentinel, pause): (_, Duration)| async move {
            sleep(pause.mul_f64(rand::random_range(0.75..1.0))).await;
            let named = Sentinel::ask(&mut sentinel).await;
            let pause = if named.is_ok() { interval() } else { LONG_PAUSE };
            Some(((index, named), (sentinel, pause)))
        };
        stream::unfold((Sentinel { dialer, address, service, connection: None }, Duration::ZERO), ask).boxed()
    });
    stream::select_all(each).filter_map(move |(index, named)| {
        latest[index] = Some(named);
        std::future::ready(verdict(&latest, service).map(|named| {
            let votes = latest.iter().flatten().filter(|answer| **answer == named).count();
            SentinelMajority { is_majority: named.is_ok() && votes * 2 > latest.len(), named }
        }))
    })
}

/// The address that most Sentinels name, since a partitioned one may be stale. The first wins a tie. `None`
/// while there is no majority and some have yet to answer or fail.
fn verdict(answers: &[Option<SentinelAnswer>], service: &str) -> Option<SentinelAnswer> {
    let named = || answers.iter().flatten().flatten();
    let votes = |address: &&Address| named().filter(|other| other == address).count();
    match named().rev().max_by_key(votes) {
        Some(address) if votes(&address) * 2 > answers.len() => Some(Ok(address.clone())),
        _ if answers.contains(&None) => None,
        Some(address) => Some(Ok(address.clone())),
        None => {
            let why = answers.last()?.as_ref()?.as_ref().err()?;
            let why = format!("no Sentinel returned the primary of {service:?}; last error: {why}");
            Some(Err(CallError::Unknown(why)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_sentinel_is_outvoted_and_a_silent_one_is_not_awaited() {
        let away = || Some(Err(CallError::Unknown("away".to_owned())));
        let at = |host: &str| Some(Ok(Address::Tcp(host.to_owned(), 1)));
        assert_eq!(verdict(&[at("old"), at("new"), at("new")], "main"), at("new"));
        assert_eq!(verdict(&[None, at("new"), at("new")], "main"), at("new"));
        assert_eq!(verdict(&[at("old"), None, at("new")], "main"), None);
        assert_eq!(verdict(&[away(), at("old"), at("new")], "main"), at("old"));
        let why = verdict(&[away(), away()], "main").unwrap().unwrap_err().to_string();
        assert!(why.contains("main") && why.contains("away"), "{why}");
    }
}
