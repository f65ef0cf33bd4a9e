//! The client of one server of a mirrored pair. It logs in at the server's own address.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use proto::Channel;
use proto::storage::v1::GetVersionRequest;
use proto::storage::v1::pair_server_client::PairServerClient;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{channel, program, timed_out};
use crate::config::{ApplianceConfig, ConfigErrors, Settings};
use crate::pair::{Order, PAIR_LOGIN, Report, messages};
use crate::{BackendError, PairServer};

pub(crate) struct PairLogin {
    client: PairServerClient<Channel>,
    change_timeout: Duration,
}

impl PairLogin {
    /// One for each server in the settings.
    pub(crate) fn open_all(
        config: &ApplianceConfig,
    ) -> Result<Option<[Arc<dyn PairServer>; 2]>, ConfigErrors> {
        let Some(pair) = &config.pair else { return Ok(None) };
        let [one, other] = pair
            .servers
            .clone()
            .map(|address| Self::open(ApplianceConfig { address, pair: None, ..config.clone() }));
        Ok(Some([Arc::new(one?), Arc::new(other?)]))
    }

    fn open(config: ApplianceConfig) -> Result<Self, ConfigErrors> {
        let settings = Arc::new(Settings::check(config)?);
        let start = program::starter(Vec::new(), settings.clone(), |_, _| (), watch::Sender::new(()));
        let connect = move || {
            let started = start();
            async move {
                let mut stream = started.await?;
                stream.write_all(PAIR_LOGIN).await?;
                Ok(stream)
            }
        };
        let client = PairServerClient::new(channel(connect, settings.read_timeout));
        Ok(Self { client, change_timeout: settings.change_timeout })
    }
}

#[async_trait]
impl PairServer for PairLogin {
    async fn version(&self) -> Result<Option<String>, BackendError> {
        let mut client = self.client.clone();
        let answer = timeout(self.change_timeout, client.get_version(GetVersionRequest {})).await;
        match answer.map_err(|_| timed_out(self.change_timeout))? {
            Ok(reply) => Ok(Some(proto::version::received(&reply.get_ref().version))),
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Some(String::new())),
            Err(status) => Err(status.into()),
        }
    }

    async fn follow(&self, order: Option<&Order>) -> Result<Report, BackendError> {
        let mut client = self.client.clone();
        let answer = timeout(self.change_timeout, client.follow(messages::of_order(order))).await;
        let answer = answer.map_err(|_| timed_out(self.change_timeout))??;
        messages::report(answer.into_inner()).map_err(BackendError::unavailable)
    }
}
