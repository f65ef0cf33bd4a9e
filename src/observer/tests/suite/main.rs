//! Tests of the index with recorded objects, and of watches, events, token reviews and the webhook with a
//! simulated API server on the loopback address.

// Helpers of tests may panic, too, but clippy only exempts the tests themselves.
#![allow(clippy::unwrap_used)]

mod answers;
mod cluster;
mod details;
mod events;
mod hotplug_facts;
mod hotplug_holds;
mod migrations;
mod schedules;
mod server;
mod snapshots;
mod tokens;
mod vm_identity;
mod watching;
mod webhook;
