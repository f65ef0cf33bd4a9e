//! What the pools have, for the commands that recover a ledger. It changes nothing, and needs no quorum.

use backend::{ApplianceConfig, BackendError};
use futures::future::join_all;
use proto::operator::v1::{PoolSurvey, SurveyPoolsReply, SurveyedExport, SurveyedVolume};
use state_machine::{ByteSize, Volume, VolumeDescription};
use tasks::Instant;

use crate::csi_service::ControllerService;
use crate::pools::Appliance;

/// A server before 0.5.0 rejects the question.
pub(super) fn if_able<T>(answer: Result<T, BackendError>) -> Result<Option<T>, BackendError> {
    match answer {
        Err(BackendError::Rejected { .. }) => Ok(None),
        answer => answer.map(Some),
    }
}

/// A new login shows that the server accepts the key. The present one may be older.
async fn working_rotated_key(login: &ApplianceConfig) -> Option<String> {
    let (public, login) = login.with_only_rotated_key()?;
    backend::open(login, |_, _| ()).ok()?.fencing.highest_term().await.ok().map(|_| public)
}

impl ControllerService {
    pub(crate) async fn survey(&self, with_content: bool, deadline: Instant) -> SurveyPoolsReply {
        // The reply has to arrive before the deadline.
        let limit = deadline - tasks::until(deadline) / 10;
        let pools =
            Vec::from_iter(self.appliances.iter().map(|pool| self.survey_one(pool, with_content, limit)));
        SurveyPoolsReply { pools: join_all(pools).await }
    }

    async fn survey_one(&self, pool: &Appliance, with_content: bool, limit: Instant) -> PoolSurvey {
        let login = &pool.settings.login;
        let servers =
            login.pair.as_ref().map_or(std::slice::from_ref(&login.address), |pair| &pair.servers[..]);
        let of_login = PoolSurvey {
            name: pool.name.to_string(),
            kind: login.kind.name().to_owned(),
            servers: servers.iter().map(ToString::to_string).collect(),
            ssh_port: login.port.into(),
            ssh_user: login.user.clone(),
            ..PoolSurvey::default()
        };
        let mut survey = of_login.clone();
        let late = |_| Err(BackendError::unavailable("no answer in time"));
        match tasks::timeout_at(limit, self.ask(pool, with_content, &mut survey)).await.unwrap_or_else(late) {
            Ok(()) => survey,
            Err(error) => PoolSurvey { problem: error.to_string(), ..of_login },
        }
    }

    async fn ask(
        &self,
        pool: &Appliance,
        with_content: bool,
        survey: &mut PoolSurvey,
    ) -> Result<(), BackendError> {
        let backend = pool.backend();
        backend.fencing.highest_term().await?;
        survey.owner =
            backend.identity().await?.and_then(|found| found.owner).map(String::from).unwrap_or_default();
        if !with_content {
            survey.rotated_key = working_rotated_key(&pool.settings.login).await.unwrap_or_default();
            return Ok(());
        }
        let described = match &backend.succession {
            Some(succession) => if_able(succession.descriptions().await)?,
            None => None,
        };
        let (mut descriptions, silence) = described.unzip();
        survey.owner_silent_ms = silence.map(|silence| silence.as_millis() as u64);
        if let Some(backups) = backend.ledger_backups.as_ref().filter(|_| silence.is_some()) {
            survey.backup_age_ms = backups.newest_age().await?.map(|age| age.as_millis() as u64);
        }
        for disk in backend.volumes.list().await? {
            let description =
                descriptions.as_mut().and_then(|all| all.remove(&disk.volume)).unwrap_or_default();
            let described = serde_json::from_str::<VolumeDescription>(&description).ok();
            let source = described.zip(ByteSize::exactly(disk.size_bytes)).and_then(|(described, size)| {
                let mut parameters = described.parameters;
                if !pool.defaults.allows_address(&parameters.nvme_address) {
                    parameters.nvme_address = pool.defaults.nvme_address.clone();
                }
                let volume = Volume::new(disk.volume.clone(), disk.volume.to_name(), size, parameters);
                self.source_of(&Volume { appliance: pool.name.clone(), ..volume }).ok()
            });
            survey.volumes.push(SurveyedVolume {
                is_known: self.replica.read_local(|ledger| ledger.volume(&disk.volume).is_some()),
                id: disk.volume.into(),
                description: if source.is_some() { description } else { String::new() },
                source,
            });
        }
        let Some(server) = &backend.inspection else { return Ok(()) };
        let Some(inventory) = if_able(server.inventory().await)? else { return Ok(()) };
        // Without an export, nobody can be connected, and the server may not answer the question.
        if inventory.is_serving && inventory.exports.values().any(|export| export.is_offered) {
            survey.peers = server.peers().await?.into_keys().map(String::from).collect();
        }
        survey.exports.extend(inventory.exports.into_iter().map(|(id, export)| SurveyedExport {
            volume_id: id.volume.into(),
            node_id: export.node.map(String::from).unwrap_or_default(),
            generation: id.generation.0,
        }));
        Ok(())
    }
}
