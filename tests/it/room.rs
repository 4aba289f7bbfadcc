//! Many tenants: what the caps spare, and what a large backlog or log costs.

mod caps;
pub mod fixture;
mod size;
