//! An appliance outside the cluster's processes, such as a simulated one in a virtual machine.

use std::net::{IpAddr, SocketAddr};

/// The appliance has to accept the cluster's client key (`ssh/client.pub`) and to use its host key
/// (`ssh/host`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExternalAppliance {
    /// SSH address for the controllers.
    pub ssh: SocketAddr,
    /// NVMe/TCP address for the nodes.
    pub nvme_address: IpAddr,
}
