//! Connections to exports that belong to one attachment each: their keys, and their end after a cut.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tasks::sleep;
use tokio::time::Instant;
use types::{ApplianceName, Generation, VolumeId};

use crate::fabric::ExportConnection;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// Time between two looks for lost connections, and before a failed refresh of the key is repeated.
const POLL: Duration = Duration::from_secs(2);
/// Time limit for an answer of the controllers.
const ASK_LIMIT: Duration = Duration::from_secs(10);

impl NodeVolumes {
    /// Runs for ever. The keys are refreshed at the start, and then after each `key_interval`.
    pub(crate) async fn maintain_exports(self, key_interval: Duration) {
        self.gateway.wait_until_registered().await;
        let cuts = async {
            loop {
                if let Err(error) =
                    self.end_cut_connections(|connection| !connection.live, tasks::now() + ASK_LIMIT).await
                {
                    tracing::warn!(%error, "cannot check whether lost connections were cut");
                }
                sleep(POLL).await;
            }
        };
        let keys = async {
            loop {
                let refreshed = self
                    .refresh_keys()
                    .await
                    .inspect_err(|error| tracing::warn!(%error, "cannot refresh the key for the server"));
                sleep(if refreshed.is_ok() { key_interval } else { POLL }).await;
            }
        };
        tokio::join!(cuts, keys);
    }

    /// Ends the connection that an earlier attachment of the volume has left. It may still seem to work, right after the node
    /// was frozen.
    pub(crate) async fn end_earlier_connection(
        &self,
        volume: &VolumeId,
        generation: Generation,
        until: Instant,
    ) -> Result<(), NodeError> {
        self.end_cut_connections(
            |connection| connection.volume == *volume && connection.generation != generation,
            until,
        )
        .await
    }

    /// The kernel may try to reconnect for ever, while the volume's users wait and cannot even be killed. So a connection that is
    /// proven to be cut is ended although it is in use, and without the volume's lock, which a waiting unmount may hold.
    async fn end_cut_connections(
        &self,
        is_suspect: impl Fn(&ExportConnection) -> bool,
        until: Instant,
    ) -> Result<(), NodeError> {
        let mut suspects = self.fabric.export_connections().await?;
        suspects.retain(is_suspect);
        // At once, as the answer about one may wait for a server that hangs.
        join_all(Vec::from_iter(suspects.iter().map(|one| self.end_if_cut(one, until))))
            .await
            .into_iter()
            .collect()
    }

    async fn end_if_cut(&self, connection: &ExportConnection, until: Instant) -> Result<(), NodeError> {
        let ExportConnection { volume, generation, .. } = connection;
        if self.gateway.is_cut(volume, *generation, until).await? {
            tracing::warn!(%volume, %generation, "the server cut this attachment; ending its connection, and its I/O fails");
            self.fabric.disconnect_export(connection).await?;
        }
        Ok(())
    }

    /// One appliance that fails does not keep the others' keys from being refreshed.
    async fn refresh_keys(&self) -> Result<(), NodeError> {
        let connections = self.fabric.export_connections().await?.into_iter();
        let appliances =
            BTreeSet::from_iter(connections.filter(|one| one.key.is_some()).map(|one| one.appliance));
        join_all(Vec::from_iter(appliances.iter().map(|one| self.refresh_key(one))))
            .await
            .into_iter()
            .collect()
    }

    /// Gives the connections to an appliance the key that it expects, after having it renewed there if it is due. In the other order,
    /// I/O would hang for a minute.
    async fn refresh_key(&self, appliance: &ApplianceName) -> Result<(), NodeError> {
        let Some((key, is_due)) = self.gateway.refresh_key(appliance, None, tasks::now() + ASK_LIMIT).await?
        else {
            return Ok(());
        };
        let is_current = |connection: &ExportConnection| connection.key.as_ref() == Some(&key);
        if !is_due && self.authenticated_connections(appliance).await?.iter().all(is_current) {
            return Ok(());
        }
        let _no_connects = self.key_lock(appliance).write_owned().await;
        let connections = self.authenticated_connections(appliance).await?;
        // A connection that reconnects between the two changes is refused for good.
        let replaces = (is_due && connections.iter().all(|connection| connection.live)).then_some(&key);
        let Some((key, _)) = self.gateway.refresh_key(appliance, replaces, tasks::now() + ASK_LIMIT).await?
        else {
            return Ok(());
        };
        for connection in connections.iter().filter(|connection| connection.key.as_ref() != Some(&key)) {
            self.fabric.set_key(connection, &key).await?;
            tracing::info!(volume = %connection.volume, "key renewed");
        }
        Ok(())
    }

    async fn authenticated_connections(
        &self,
        to: &ApplianceName,
    ) -> Result<Vec<ExportConnection>, NodeError> {
        let mut connections = self.fabric.export_connections().await?;
        connections.retain(|connection| connection.key.is_some() && connection.appliance == *to);
        Ok(connections)
    }
}
