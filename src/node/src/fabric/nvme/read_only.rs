//! Read-only devices. Linux's target cannot export a file read-only, so the node's kernel refuses the writes.

use std::time::Duration;

use super::NvmeFabric;
use crate::fabric::{Device, FabricError};
use crate::tool;

const LIMIT: Duration = Duration::from_secs(10);

impl NvmeFabric {
    /// Lasts as long as the device: through reconnects and rescans, and not into the next connection.
    pub(super) async fn make_read_only(&self, device: &Device) -> Result<(), FabricError> {
        tool::succeed("blockdev", &["--setro".as_ref(), device.path.as_os_str()], LIMIT).await?;
        Ok(())
    }
}
