//! A record on the daemon's disk of `split` quotas (those with a fixed share for each region), which lets
//! them survive a loss of the store's data almost intact.
//!
//! A quota's bucket never refills, so a store that has lost it cannot tell how much is left. The region
//! therefore *opens* its share to the store in small steps, and keeps an account of each bucket in its data
//! folder:
//!
//! - `opened`: how much of the share the store has ever been given. The region writes it to the journal
//!   before the store sees it.
//! - `lost`: the value of `opened` when the store last lost its data. All of it counts as spent.
//!
//! The bucket's capacity in the store is `opened - lost`. The store moves a quota's level along with its
//! capacity, so opening more adds exactly the difference. The region admits at most `opened`, which never
//! exceeds its share, so the bound survives any loss. A loss costs the tokens opened but not spent: 1% of the
//! share, plus requests in flight.
//!
//! **An operator's correction** may promise more than `share - lost`. The account then gets the difference as
//! `supplement`, which enlarges its share.
//!
//! **A bucket without an account** is full if the accounts are complete since before its window began.
//! Otherwise the store's data must reach back that far, and the store's answer starts the account. If neither
//! holds, the amount spent is unknown and the region admits nothing in that window.
//!
//! **After a machine crash** the journal may lack its last seconds. An account is then valid only for the
//! dataset that it was written for, since that dataset shows what was spent.
//!
//! **With replicas** every bucket begins its window with an *advance* open, account or not, and the steps are
//! as large. So a loss during a window costs each bucket at least its advance. See `remote`.

mod account;
mod journal;
mod remote;
mod request;
mod table;

pub use account::{Dataset, OpenRequest, OpenedAccount};
pub use remote::RemoteAccounts;
pub use request::{AccountedStore, take};
pub use table::Accounts;
pub use table::SavedAccounts;
