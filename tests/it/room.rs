//! Many tenants: what the caps spare, and what a large backlog or log costs.

mod caps;
mod fixture;
mod size;
