//! RouterOS against a simulator with faults: lost responses, late commands, wrong keys, an unreachable
//! appliance.

// A test fails by panicking.
#![allow(clippy::unwrap_used)]

mod changes;
mod connections;
mod fence;
#[path = "../support/mod.rs"]
mod support;
mod trash;

use std::collections::BTreeSet;
use std::time::Duration;

use backend::{
    ApplianceConfig, Backend, BackendError, DiskSpec, Exports, Fencing, HostLists, Presence, RouterOs,
    Volumes,
};
use routeros_simulator::{
    Effect, Fault, Scope, SimulatedDisk, Simulator, SimulatorConfig, generate_client_key,
};

use russh::keys::PrivateKey;
use russh::keys::key::safe_rng;
use russh::keys::ssh_key::LineEnding;
use russh::keys::ssh_key::private::RsaKeypair;

use types::{AppliancePath, Nqn};

use support::{GIB, Lab, directory, disk_of, spec, volume, wait_until};

/// For tests that let a timeout run out. It also has to cover an SSH handshake, without optimization and on a busy machine.
const SHORT_TIMEOUT_MS: u64 = 2_000;

async fn lab() -> Lab {
    Lab::start(SimulatorConfig::default()).await
}

fn adds() -> Scope {
    Scope::Containing("/disk add".to_owned())
}

/// Queries.
fn queries() -> Scope {
    Scope::Containing("{ :put [:serialize".to_owned())
}

/// Scripts with a fence number.
fn changes() -> Scope {
    Scope::Containing("rds-csi-done".to_owned())
}

fn removes() -> Scope {
    Scope::Containing("/disk remove".to_owned())
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(outcome: Result<T, BackendError>) -> String {
    match outcome {
        Err(BackendError::Unavailable { reason }) => reason,
        other => panic!("{other:?}"),
    }
}

/// The number of disks that the appliance has added.
fn added(lab: &Lab) -> usize {
    lab.simulator.log().iter().filter(|entry| matches!(entry.effect, Effect::DiskAdded { .. })).count()
}

/// How many outermost commands of a change run until it has compared the fence, and until it has stored its
/// own number.
const COMPARED: usize = 3;
const STORED: usize = 4;
