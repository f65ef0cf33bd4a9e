//! End-to-end tests with a cluster of real processes: they use its sockets and signals, and the simulated
//! appliance's state.
//!
//! Each test has its own cluster with the fake fabric. Those that mount something need root.
//! - `program`: command line, settings and a scenario
//! - `input`: malformed requests
//! - `memory`: input that is made to fill the memory
//! - `appliance`, `quorum`: the appliance or two replicas are unreachable
//! - `executor`: the leader is killed while it changes the appliance
//! - `exports`: publishes that take one log entry, and those that must not
//! - `restarts`: the leader is killed and restarted under load
//! - `wiped`: a replica loses its data
//! - `replicas`: an operator removes a member
//! - `hotplug`: the webhook for KubeVirt's attachment pods; the API server is simulated
//! - `hand_over`: the leader is terminated or hands over
//! - `drill`: the command that measures a change of leader; lists in pages
//! - `status_page`: the page in Chromium, which `browser` drives
//! - `view`: claims and VMs by name, space, nodes and I/O in `ctl` and the metrics; the samples of `dev`
//! - `package`, `installed_package`: the Debian package, unpacked and installed
//! - `setup`: the plan and the refusals of `storage-server setup`
//! - `image`: the files of the container image
//! - `certificates`: certificates in Secrets, and a cluster that uses them
//! - `rotation`: certificates and their authority are replaced at run time
//! - `names`: replicas whose DNS names do not resolve yet
//! - `roles`: authorization of every RPC
//! - `migrations`: overdue migrations
//! - `detach`: an operator force-detaches a volume
//! - `linux`: a Linux server as the appliance
//! - `pool`: the identity of the pool, and its comparison with the ledger
//! - `problems`, `prometheus`: the list of problems in `status`, the metrics and a real Prometheus
//! - `several`: several appliances
//! - `snapshots`: snapshots, groups and copies of volumes
//! - `block_lists`: the allocated and the changed blocks of snapshots
//! - `io_limits`: limits of a volume's I/O; the cgroups are simulated
//! - `metrics`: the documented metrics
//! - `clones`: machines that share a node's name or host NQN
//! - `sessions`: reports of nodes, volumes in use, and disconnection
//! - `kubernetes`: pods, VMs and migrations, and events on claims; the API server is simulated
//! - `orphans`: orphaned volumes on the appliance
//! - `off`: nodes that are off according to Kubernetes
//! - `dead_nodes`: the recovery of dead nodes; the API server is simulated
//! - `recover`: backup, restore, rebuild, and import from the Go driver
//! - `ledger_backups`: the ledger's own backups on a Linux server
//! - `topology`: an appliance that not every node can reach, and StorageClass parameters

mod appliance;
mod block_lists;
mod browser;
mod certificates;
mod clones;
mod dead_nodes;
mod detach;
mod drill;
mod executor;
mod exports;
mod forecast;
mod hand_over;
mod hotplug;
mod image;
mod input;
mod installed_package;
mod io_limits;
mod kubernetes;
mod ledger_backups;
mod linux;
mod memory;
mod metrics;
mod migrations;
mod names;
mod off;
mod orphans;
mod package;
mod pair;
mod placement;
mod pool;
mod problems;
mod program;
mod prometheus;
mod quorum;
mod recover;
mod replicas;
mod restarts;
mod restore_races;
mod roles;
mod rotation;
mod sessions;
mod setup;
mod several;
mod snapshots;
mod status_page;
mod topology;
mod trash;
mod view;
mod wiped;
