//! Black-box tests with real daemons, Redis, Envoy and network partitions.
//!
//! `./tests/run` installs what they need and runs them.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

mod access;
mod bench;
mod changes;
mod cluster;
mod console;
mod costs;
mod counts;
mod crowds;
mod customers;
mod denials;
mod deploy;
mod dev;
mod envoy;
mod escapes;
mod faults;
mod first_requests;
mod forward_auth;
mod gateway;
mod guides;
mod lease_memory;
mod logs;
mod manual;
mod members;
mod metrics;
mod outages;
mod permits;
mod production;
mod quotas;
mod receipts;
mod region;
mod released;
mod replicas;
mod resets;
mod restart;
mod restart_alone;
mod restore;
mod safety;
mod smoke;
mod split_quotas;
mod staying;
mod stores;
mod supply;
mod support;
mod tidy;
mod traces;
mod trail;
mod trouble;
mod upgrade;
mod usage;
mod withheld;
mod witness;
mod zones;
