//! What someone gets who has read only the quickstart: no wrong bill, no loss and no leak.

mod bills;
mod descriptors;
mod fixture;
mod names;
mod policy_file;
mod stakes;
