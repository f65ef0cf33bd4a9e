//! The appliances that a request's StorageClass allows, and the defaults that it gets on each.

use std::collections::BTreeMap;
use std::sync::Arc;

use csi::parse::{self, Pools};
use proto::csi::v1;
use state_machine::{ApplianceName, State, VolumeParameters};
use tasks::Instant;
use tonic::Status;

use crate::csi_service::ControllerService;
use crate::pools::{Appliance, join};

/// The parameters whose value fits one appliance only.
const ENDPOINT_KEYS: [&str; 2] = ["nvmeAddress", "nvmePort"];
const PATH_KEY: &str = "volumePath";

/// The appliances that a StorageClass may use: at least one.
pub(crate) struct Class<'a> {
    pub(crate) first: &'a Arc<Appliance>,
    pub(crate) all: Vec<&'a Arc<Appliance>>,
    /// For a read-only restore: those of the volume that it follows.
    model: Option<VolumeParameters>,
}

impl<'a> Class<'a> {
    pub(crate) fn get(&self, name: &ApplianceName) -> Option<&'a Arc<Appliance>> {
        self.all.iter().copied().find(|one| one.name == *name)
    }

    /// The volume that the request would get on this appliance.
    pub(crate) fn parse(
        &self,
        request: &v1::CreateVolumeRequest,
        on: &Appliance,
    ) -> Result<parse::CreateVolume, Status> {
        let mut wanted = parse::CreateVolume::parse(request, &on.defaults)?;
        if let Some(model) = self.model.clone() {
            let (followed, own) = (wanted.given.clone().or(model), &mut wanted.parameters);
            // Not the port: a server has only its present one.
            own.volume_path = followed.volume_path;
            if on.defaults.allows_address(&followed.nvme_address) {
                own.nvme_address = followed.nvme_address;
            }
        }
        Ok(wanted)
    }
}

impl ControllerService {
    pub(crate) fn class(&self, parameters: &BTreeMap<String, String>) -> Result<Class<'_>, Status> {
        let (pools, known) = (Pools::parse(parameters)?, &self.appliances);
        let refuse = |problem: &str| {
            Status::invalid_argument(format!("{}: {problem}; the pools are {}", pools.field(), known.names()))
        };
        let all: Vec<_> = match &pools {
            Pools::Unset => {
                known.get(&ApplianceName::default()).map_or_else(|| known.iter().collect(), |it| vec![it])
            }
            Pools::Named(names) => {
                let find = |name| known.get(name).ok_or_else(|| refuse(&format!("there is no pool {name}")));
                names.iter().map(find).collect::<Result<_, _>>()?
            }
            Pools::Labelled(labels) => {
                let has_all = |one: &&Arc<Appliance>| {
                    labels.iter().all(|(key, value)| one.settings.labels.get(key) == Some(value))
                };
                known.iter().filter(has_all).collect()
            }
        };
        let first = *all.first().ok_or_else(|| refuse("no pool has these labels"))?;
        if let Some(key) = ENDPOINT_KEYS.iter().find(|key| all.len() > 1 && parameters.contains_key(**key)) {
            return Err(Status::invalid_argument(format!(
                "parameters[{key}]: fits one pool, but the class has {}; remove it, or name one in `pools`",
                join(all)
            )));
        }
        Ok(Class { first, all, model: None })
    }

    /// A read-only restore follows its source: a backup program names a class that may have got other pools since. What that class
    /// says about those pools is removed from the request.
    pub(crate) async fn class_of(
        &self,
        request: &mut v1::CreateVolumeRequest,
        deadline: Instant,
    ) -> Result<Class<'_>, Status> {
        let named = self.class(&request.parameters);
        let Some((id, source)) = parse::CreateVolume::read_only_restore(request) else { return named };
        let origin = |state: &State| {
            // A repeated request has to succeed when the source is gone.
            let existing = state.volume(&id);
            let name = state.appliance_of(&source).or(existing.map(|volume| &volume.appliance))?;
            let model = existing.or_else(|| state.volume(&state.image_of(&source)?.volume));
            Some((name.clone(), model.filter(|it| it.appliance == *name).map(|it| it.parameters.clone())))
        };
        let Some((name, model)) = self.read(deadline, origin).await? else { return named };
        Pools::parse(&request.parameters)?;
        if !named.is_ok_and(|class| class.get(&name).is_some()) {
            request.parameters.retain(|key, _| key != PATH_KEY && !ENDPOINT_KEYS.contains(&key.as_str()));
        }
        let first = self.appliances.require(&name)?;
        Ok(Class { first, all: vec![first], model })
    }
}
