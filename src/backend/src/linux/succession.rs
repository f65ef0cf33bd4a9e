//! What a cluster leaves in the pool for its successor.

use std::collections::BTreeMap;
use std::time::Duration;

use appliance::messages;
use async_trait::async_trait;
use proto::storage::v1::{
    DescribeRequest, EndFormerExportRequest, ListDescriptionsRequest, ReadLedgerBackupRequest,
};
use tasks::timeout;
use types::{MAX_DESCRIPTION_BYTES, VolumeId};

use super::{LinuxServer, timed_out};
use crate::{BackendError, Claimant, ExportId, Succession};

/// Of all descriptions. A server must not fill a controller's memory.
const MAX_DESCRIPTIONS_BYTES: usize = 128 << 20;

#[async_trait]
impl Succession for LinuxServer {
    async fn describe(&self, descriptions: BTreeMap<VolumeId, String>) -> Result<(), BackendError> {
        let (mut client, limit) = (self.client.clone(), self.change_timeout);
        let descriptions = descriptions.into_iter().map(|(id, text)| (id.into(), text)).collect();
        let storing = client.describe(DescribeRequest { claimant: self.claimant(), descriptions });
        timeout(limit, storing).await.map_err(|_| timed_out(limit))??;
        Ok(())
    }

    async fn descriptions(&self) -> Result<(BTreeMap<VolumeId, String>, Duration), BackendError> {
        let (mut all, mut after, mut bytes) = (BTreeMap::new(), None, 0);
        loop {
            let (mut client, limit) = (self.client.clone(), self.change_timeout);
            let listing = client.list_descriptions(ListDescriptionsRequest { after });
            let page = timeout(limit, listing).await.map_err(|_| timed_out(limit))??.into_inner();
            let is_last = page.next.is_none() || page.descriptions.is_empty();
            for (id, text) in page.descriptions {
                bytes += id.len() + text.len() + 1;
                let id = VolumeId::parse(&id).ok().filter(|_| text.len() <= MAX_DESCRIPTION_BYTES);
                all.extend(id.map(|id| (id, text)));
            }
            if bytes > MAX_DESCRIPTIONS_BYTES {
                return Err(BackendError::unavailable(format!(
                    "the descriptions of its volumes have more than {MAX_DESCRIPTIONS_BYTES} bytes"
                )));
            }
            if is_last {
                return Ok((all, Duration::from_millis(page.owner_silent_ms)));
            }
            after = page.next;
        }
    }

    async fn ledger_backup(&self) -> Result<Option<Vec<u8>>, BackendError> {
        let (mut client, limit) = (self.client.clone(), self.change_timeout);
        let reading = client.read_ledger_backup(ReadLedgerBackupRequest {});
        Ok(timeout(limit, reading).await.map_err(|_| timed_out(limit))??.into_inner().content)
    }

    async fn end_former_export(&self, claimant: Claimant, export: &ExportId) -> Result<(), BackendError> {
        let (mut client, limit) = (self.client.clone(), self.change_timeout);
        let request = EndFormerExportRequest {
            claimant: Some(messages::of_claimant(claimant)),
            export: Some(messages::of_export_id(export)),
        };
        timeout(limit, client.end_former_export(request)).await.map_err(|_| timed_out(limit))??;
        Ok(())
    }
}
