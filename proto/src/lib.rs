//! The driver's gRPC protocols as generated code: messages, clients and servers.
//!
//! `build.rs` compiles the `.proto` files of this package with protox, so `protoc` is not needed. Beside them
//! are only the wire [`codec`] and the constants that both sides need; messages are interpreted by the packages that receive them.

mod channel;
pub mod codec;
pub mod problem;
pub mod reason;
pub mod status;
pub mod version;

use std::time::Duration;

pub use channel::Channel;

/// The most volumes in one `DescribeVolumes` request of a node.
pub const MAX_DESCRIBED_VOLUMES: usize = 256;
/// A leader describes its volumes every few seconds. After this long without that, the pool's owner counts as stopped.
pub const OWNER_SILENCE: Duration = Duration::from_secs(30);
/// The DNS name in every controller's certificate. Clients check it instead of the server's address.
pub const SERVER_NAME: &str = "rds-csi";

macro_rules! generated {
    ($(#[$doc:meta])* $module:ident, $package:literal) => {
        $(#[$doc])*
        pub mod $module {
            /// Version 1 of the protocol.
            #[allow(unreachable_pub, rust_2018_idioms, clippy::all, clippy::unwrap_used)]
            #[allow(clippy::wildcard_enum_match_arm)]
            pub mod v1 {
                tonic::include_proto!($package);
            }
        }
    };
}

generated!(
    /// The Container Storage Interface 1.12, used by kubelet and the CSI sidecars.
    csi,
    "csi.v1"
);
generated!(
    /// Between controller replicas: Raft, forwarded requests, membership.
    peer,
    "rdscsi.peer.v1"
);
generated!(
    /// From controller replicas to the leader.
    leader,
    "rdscsi.leader.v1"
);
generated!(
    /// From node plugins to the controllers.
    node,
    "rdscsi.node.v1"
);
generated!(
    /// From administrators to the controllers.
    operator,
    "rdscsi.operator.v1"
);
generated!(
    /// From controllers to a Linux machine that is the appliance.
    storage,
    "rdscsi.storage.v1"
);

/// The firmware revision of an NVMe subsystem on which each write, zeroing and discard is durable when it completes. A Linux
/// server sets it, and a node then sends no flushes.
pub const DURABLE_FIRMWARE: &str = "durable";

/// The IDs that a Linux server gives to the NVMe controllers of exports with a reconnect barrier. All subsystems of a machine share the
/// IDs. Those without a barrier take the lowest free one, and have 0xffef as their highest.
pub const BARRIER_IDS: std::ops::RangeInclusive<u16> = 0x4000..=0xffee;

/// The words 2 and 3 of the Keep Alive command with which a node asks whether a pair's server still serves. The kernel's target
/// ignores them, and a server that has closed its port resets the connection.
pub const STILL_SERVING: [u8; 8] = *b"rds-csi?";
