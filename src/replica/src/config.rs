//! What a replica is started with.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::membership::finalization::Finalization;
use crate::transport::codec::{MAX_ENTRIES_PER_APPEND, SNAPSHOT_CHUNK_BYTES};
use crate::transport::identity::MAX_NAME_BYTES;
use crate::transport::tls::TlsFiles;

/// Entries between two snapshots, unless configured otherwise.
pub const DEFAULT_SNAPSHOT_EVERY: u64 = 20_000;
/// After a snapshot, the log keeps `snapshot_every / KEPT_SHARE` entries, so that a replica that was away briefly does not
/// need the snapshot.
const KEPT_SHARE: u64 = 10;
/// How long transferring and installing a snapshot may take.
const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 120_000;
/// Delays between attempts to replicate to an unreachable replica.
const BACKOFF: &str = "20ms 40ms 80ms ...200ms";

/// Longest address of a replica, in bytes: a host name, a colon and a port, with some room.
pub(crate) const MAX_ADDRESS_BYTES: usize = 261;

/// Everything that [`crate::Replica::start`] needs.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    pub data_dir: PathBuf,
    /// The pod's name.
    pub name: String,
    /// All configured replicas, this one included: their addresses, and who must answer at bootstrap. The members are
    /// those of the replicated membership.
    pub peers: Vec<PeerAddress>,
    pub tls: TlsFiles,
    pub timing: Timing,
    /// Entries between two snapshots.
    pub snapshot_every: u64,
    pub finalization: Finalization,
}

/// The part of the configuration that does not depend on the host.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The pod's name.
    pub name: String,
    /// All configured replicas, this one included.
    pub peers: Vec<PeerAddress>,
    pub timing: Timing,
    /// Entries between two snapshots.
    pub snapshot_every: u64,
    pub finalization: Finalization,
}

impl From<ReplicaConfig> for Settings {
    fn from(config: ReplicaConfig) -> Self {
        let ReplicaConfig { name, peers, timing, snapshot_every, finalization, data_dir: _, tls: _ } = config;
        Self { name, peers, timing, snapshot_every, finalization }
    }
}

/// Where a configured replica is reached.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerAddress {
    /// The pod's name, which is also in its certificate.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

impl PeerAddress {
    /// Checks the limits of an entry in the membership.
    pub(crate) fn check(&self) -> Result<(), String> {
        let Self { name, address } = self;
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(format!("a replica's name has 1 to {MAX_NAME_BYTES} bytes, this one {}", name.len()));
        }
        if address.is_empty() || address.len() > MAX_ADDRESS_BYTES {
            return Err(format!(
                "the address of {name} has {} bytes, it may have 1 to {MAX_ADDRESS_BYTES}",
                address.len()
            ));
        }
        Ok(())
    }
}

/// Raft's timers. A follower starts an election after `election_max`, plus a random time between the two limits, without
/// a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval of the leader's heartbeats.
    pub heartbeat: Duration,
    /// Also the silence after which a leader that was punctual until then is replaced.
    pub election_min: Duration,
    /// Also the length of a leader's lease.
    pub election_max: Duration,
}

impl Timing {
    /// The last part of `election_min`, in which a silent leader can still answer a call.
    pub(crate) fn probe_timeout(self) -> Duration {
        self.election_min / 3
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(300),
        }
    }
}

impl Settings {
    pub(crate) fn own_address(&self) -> Result<&PeerAddress, String> {
        let own = self.peers.iter().find(|peer| peer.name == self.name);
        own.ok_or_else(|| format!("{} is not among the configured replicas", self.name))
    }

    /// All mistakes, in one text.
    pub(crate) fn check(&self) -> Result<(), String> {
        let mut mistakes = Vec::new();
        mistakes.extend(self.own_address().err());
        mistakes.extend(self.peers.iter().filter_map(|peer| peer.check().err()));
        let names: BTreeSet<_> = self.peers.iter().map(|peer| &peer.name).collect();
        let addresses: BTreeSet<_> = self.peers.iter().map(|peer| &peer.address).collect();
        if names.len() < self.peers.len() || addresses.len() < self.peers.len() {
            mistakes.push("two configured replicas have the same name or address".to_owned());
        }
        if self.snapshot_every == 0 {
            mistakes.push("snapshot_every is 0".to_owned());
        }
        mistakes.extend(self.raft().err());
        if mistakes.is_empty() { Ok(()) } else { Err(mistakes.join("; ")) }
    }

    /// openraft's configuration.
    pub(crate) fn raft(&self) -> Result<Arc<Config>, String> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: "rds-csi".to_owned(),
            heartbeat_interval: millis(self.timing.heartbeat),
            election_timeout_min: millis(self.timing.election_min),
            election_timeout_max: millis(self.timing.election_max),
            // A restarted leader must be elected again: followers may have committed entries that it never flushed, and
            // it would use their IDs again.
            enable_leader_restore: Some(false),
            // `DiskGuard` allows elections. A sole voter would campaign at once, also on a disk that was rolled back.
            enable_elect: false,
            // After a partition a replica must not depose a leader that has a quorum.
            enable_pre_vote: Some(true),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.snapshot_every / KEPT_SHARE,
            purge_batch_size: 1,
            // Read only by a call that waits for a new learner, which this crate does not use: `membership` promotes.
            replication_lag_threshold: self.snapshot_every.saturating_mul(2),
            snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES as u64,
            install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT_MS,
            max_payload_entries: MAX_ENTRIES_PER_APPEND,
            backoff: Some(BACKOFF.to_owned()),
            ..Config::default()
        };
        config.validate().map(Arc::new).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(names: &[&str]) -> Settings {
        let peer = |name: &&str| PeerAddress { name: (*name).to_owned(), address: format!("{name}:1") };
        Settings {
            name: "a".to_owned(),
            peers: names.iter().map(peer).collect(),
            timing: Timing::default(),
            snapshot_every: DEFAULT_SNAPSHOT_EVERY,
            finalization: Finalization::default(),
        }
    }

    #[test]
    fn mistakes_are_reported_together() {
        assert_eq!(config(&["a", "b", "c"]).check(), Ok(()));
        let mut bad = config(&["b", "b"]);
        bad.snapshot_every = 0;
        bad.timing.heartbeat = Duration::from_secs(9);
        bad.peers.push(PeerAddress { name: "c".to_owned(), address: "x".repeat(MAX_ADDRESS_BYTES + 1) });
        let mistakes = bad.check().unwrap_err();
        for part in
            ["not among", "the same name", "snapshot_every", "heartbeat", "the address of c has 262 bytes"]
        {
            assert!(mistakes.contains(part), "{part}: {mistakes}");
        }
    }

    #[test]
    fn no_election_starts_before_the_disk_is_trusted() {
        assert!(!config(&["a"]).raft().unwrap().enable_elect);
    }

    #[test]
    fn a_restarted_leader_needs_a_new_election() {
        assert_eq!(config(&["a"]).raft().unwrap().enable_leader_restore, Some(false));
    }
}
