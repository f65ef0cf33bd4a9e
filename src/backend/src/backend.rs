//! An appliance as a value: the one answer to what it can do.

use std::sync::Arc;

use crate::{
    AttachmentExports, BackendError, BlockLists, Copies, Fencing, HostKeys, HostLists, Inspection,
    LedgerBackups, Ownership, PairServer, PoolIdentity, StoredSnapshot, Succession, Trash, Volumes,
};

/// One client of an appliance, with the abilities that the appliance has. They follow from the settings: sidecars ask for
/// them once, at their start, when the appliance may be unreachable.
///
/// All abilities and all clones of a value share one term and one sequence of fence numbers.
#[derive(Clone)]
pub struct Backend {
    pub fencing: Arc<dyn Fencing>,
    pub volumes: Arc<dyn Volumes>,
    pub exports: Exports,
    pub ownership: Option<Arc<dyn Ownership>>,
    pub copies: Option<Arc<dyn Copies>>,
    pub block_lists: Option<Arc<dyn BlockLists>>,
    pub ledger_backups: Option<Arc<dyn LedgerBackups>>,
    pub succession: Option<Arc<dyn Succession>>,
    pub trash: Option<Arc<dyn Trash>>,
    pub keys: Option<Arc<dyn HostKeys>>,
    pub inspection: Option<Arc<dyn Inspection>>,
    /// In the order of the settings. A client for another term does not have them.
    pub pair: Option<[Arc<dyn PairServer>; 2]>,
    /// Volumes take space only as they are written, so the pool can fill up under them.
    pub is_thin: bool,
}

/// How nodes reach a volume.
#[derive(Clone)]
pub enum Exports {
    /// One export for each volume, open to any host.
    Open,
    /// One export for each volume, for the hosts that have it attached. So each attachment changes the export.
    Restricted(Arc<dyn HostLists>),
    PerAttachment(Arc<dyn AttachmentExports>),
}

impl Backend {
    /// An appliance with only the abilities that all have.
    pub fn basic(client: Arc<impl Fencing + Volumes + 'static>) -> Self {
        Self {
            fencing: client.clone(),
            volumes: client,
            exports: Exports::Open,
            ownership: None,
            copies: None,
            block_lists: None,
            ledger_backups: None,
            succession: None,
            trash: None,
            keys: None,
            inspection: None,
            pair: None,
            is_thin: false,
        }
    }

    /// The trash that a volume with this `trashSeconds` is offered to.
    pub fn trash_for(&self, seconds: Option<u32>) -> Option<&dyn Trash> {
        self.trash.as_deref().filter(|trash| !trash.is_optional() || seconds > Some(0))
    }

    pub fn restricts_hosts(&self) -> bool {
        matches!(self.exports, Exports::Restricted(_))
    }

    /// Whether attachments can be cut. The ledger records the answer and keeps it while it has volumes, so a yes needs the
    /// appliance's confirmation: the settings may name the wrong kind.
    pub async fn confirm_cuts(&self) -> Result<bool, BackendError> {
        match &self.exports {
            Exports::Open | Exports::Restricted(_) => Ok(false),
            Exports::PerAttachment(exports) => exports.probe().await.map(|()| true),
        }
    }

    /// `None` if the appliance cannot store an identity.
    pub async fn identity(&self) -> Result<Option<PoolIdentity>, BackendError> {
        match &self.ownership {
            Some(ownership) => ownership.identity().await,
            None => Ok(None),
        }
    }

    /// An appliance that cannot copy has none.
    pub async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, BackendError> {
        match &self.copies {
            Some(copies) => copies.snapshots().await,
            None => Ok(Vec::new()),
        }
    }
}

/// For callers that cannot do without an ability. Each fails with [`BackendError::Rejected`] if the appliance lacks it.
impl Backend {
    pub fn require_ownership(&self) -> Result<&dyn Ownership, BackendError> {
        self.ownership.as_deref().ok_or_else(|| BackendError::rejected("it cannot store an owner"))
    }

    pub fn require_copies(&self) -> Result<&dyn Copies, BackendError> {
        self.copies.as_deref().ok_or_else(|| BackendError::rejected("it cannot copy a volume's data"))
    }

    pub fn require_block_lists(&self) -> Result<&dyn BlockLists, BackendError> {
        self.block_lists
            .as_deref()
            .ok_or_else(|| BackendError::rejected("it cannot list the blocks of a snapshot"))
    }

    pub fn require_attachment_exports(&self) -> Result<&dyn AttachmentExports, BackendError> {
        match &self.exports {
            Exports::Open | Exports::Restricted(_) => Err(shared_exports()),
            Exports::PerAttachment(exports) => Ok(&**exports),
        }
    }

    pub fn require_trash(&self) -> Result<&dyn Trash, BackendError> {
        self.trash.as_deref().ok_or_else(|| BackendError::rejected("it has no trash, and deletes at once"))
    }

    pub fn require_keys(&self) -> Result<&dyn HostKeys, BackendError> {
        self.keys.as_deref().ok_or_else(shared_exports)
    }

    pub fn require_inspection(&self) -> Result<&dyn Inspection, BackendError> {
        self.inspection.as_deref().ok_or_else(|| BackendError::rejected("it has no inventory"))
    }
}

fn shared_exports() -> BackendError {
    BackendError::rejected("it has one export for each volume, not for each attachment")
}
