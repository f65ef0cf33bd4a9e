//! The nodes' keys for the appliance. They pass through the controllers, which do not store them.

use backend::{Backend, Host, IssuedKey, KeyChange};
use state_machine::HostKey;
use tonic::Status;

use crate::appliance::{LeaderBackend, status_of};

#[derive(Clone)]
pub(crate) struct NodeKeys {
    pub(crate) backend: Backend,
    pub(crate) leader_backend: LeaderBackend,
}

impl NodeKeys {
    /// The key for a connect. Exports are created with a key, which is removed here if the node cannot use it, unless the
    /// appliance requires authentication.
    pub(crate) async fn for_connect(
        &self,
        host: &Host,
        can_authenticate: bool,
    ) -> Result<Option<HostKey>, Status> {
        if can_authenticate {
            return Ok(self.present(host).await?.map(|issued| issued.key));
        }
        // Also without a key: this completes a removal that was interrupted.
        self.change(host, &KeyChange::Remove).await?;
        Ok(None)
    }

    pub(crate) async fn present(&self, host: &Host) -> Result<Option<IssuedKey>, Status> {
        let keys = self.backend.require_keys().map_err(|error| status_of(&error))?;
        keys.host_key(host).await.map_err(|error| status_of(&error))
    }

    /// Fails with UNAVAILABLE on a follower, and the node asks the next replica.
    pub(crate) async fn change(&self, host: &Host, change: &KeyChange) -> Result<(), Status> {
        let backend = self.leader_backend.borrow().clone();
        let backend = backend.ok_or_else(|| Status::unavailable("only the leader changes keys"))?;
        let keys = backend.require_keys().map_err(|error| status_of(&error))?;
        keys.change_host_key(host, change).await.map_err(|error| status_of(&error))
    }
}
