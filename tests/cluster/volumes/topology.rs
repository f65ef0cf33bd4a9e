//! Topology of an appliance that only some nodes can reach, and StorageClass parameters.

use std::fs::OpenOptions;
use std::io::Write;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use proto::csi::v1::plugin_capability::{Service, Type, service};
use proto::csi::v1::{GetCapacityRequest, GetPluginCapabilitiesRequest, Topology, TopologyRequirement};
use tests::Lab;
use tests::requests::{MIB, retry};
use tonic::Code;

const ZONE: &str = "topology.kubernetes.io/zone";

fn zone(name: &str) -> Topology {
    Topology { segments: [(ZONE.to_owned(), name.to_owned())].into() }
}

/// Restarts `name` with the appliance in zone `a`.
async fn move_to_zone_a(lab: &mut Lab, name: &str) -> Result<()> {
    lab.terminate(name).await?;
    let settings = OpenOptions::new().append(true).open(lab.config_path(name));
    writeln!(settings.context("cannot open the settings")?, "\n[topology]\n{ZONE:?} = \"a\"")?;
    lab.start_again(name).await
}

async fn has_topology(lab: &Lab, name: &str) -> Result<bool> {
    let answer = lab.csi(name)?.identity().get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await?;
    let constraints = Type::Service(Service { r#type: service::Type::VolumeAccessibilityConstraints.into() });
    Ok(answer.into_inner().capabilities.iter().any(|capability| capability.r#type == Some(constraints)))
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_have_the_topology_of_the_appliance() -> Result<()> {
    Lab::run(async |lab| {
        let name = lab.follower_name().await?;
        ensure!(!has_topology(lab, &name).await?, "an appliance without a topology has constraints");
        move_to_zone_a(lab, &name).await?;
        ensure!(has_topology(lab, &name).await?, "an appliance with a topology has no constraints");
        let csi = lab.csi(&name)?;

        let request = |zones: &[&str]| {
            let mut request = create("somewhere", MIB);
            let requisite = zones.iter().map(|name| zone(name)).collect();
            request.accessibility_requirements = Some(TopologyRequirement { requisite, preferred: vec![] });
            request
        };
        let refused =
            csi.create(request(&["b", "c"])).await.err().context("created in an unreachable zone")?;
        ensure!(refused.code() == Code::ResourceExhausted, "{refused}");
        ensure!(lab.ledger().await?.is_empty(), "a refused volume is in the ledger");

        let created = retry("create", || csi.create(request(&["b", "a"]))).await?;
        let volume = created;
        let id = volume.volume_id.clone();
        ensure!(volume.accessible_topology == [zone("a")], "{volume:?}");
        let got = retry("get", || csi.get(&id)).await?;
        ensure!(got.volume.is_some_and(|got| got == volume), "ControllerGetVolume returns another volume");
        let listed = retry("list", || csi.list()).await?;
        ensure!(listed.entries.iter().all(|entry| entry.volume.as_ref() == Some(&volume)), "{listed:?}");

        let capacity = async |place: Option<Topology>| {
            let request = GetCapacityRequest { accessible_topology: place, ..Default::default() };
            retry("capacity", || csi.capacity(request.clone())).await.map(|answer| answer.available_capacity)
        };
        ensure!(capacity(None).await? > 0, "no capacity");
        ensure!(capacity(Some(zone("a"))).await? > 0, "no capacity in the appliance's zone");
        ensure!(capacity(Some(zone("b"))).await? == 0, "capacity in a zone without the appliance");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_class_parameters_are_stored_and_returned() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let parameters = [("fastIoFailTmo", "30"), ("nrIoQueues", "4"), ("mkfsOptions", "-m 0 -E nodiscard")];
        let mut request = create("with-a-class", MIB);
        request.parameters = parameters.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let volume = retry("create", || csi.create(request.clone())).await?;
        let shown = lab.ledger().await?;
        let shown = shown.first().context("the volume is not in the ledger")?;
        for (key, value) in parameters {
            ensure!(volume.volume_context.get(key).is_some_and(|found| found == value), "{volume:?}");
            ensure!(shown.parameters.get(key).is_some_and(|found| found == value), "{shown:?}");
        }

        request.parameters.insert("mkfsOptions".to_owned(), "-m 0 -F".to_owned());
        let refused = csi.create(request.clone()).await.err().context("accepted a forced mkfs")?;
        ensure!(refused.code() == Code::InvalidArgument, "{refused}");
        ensure!(
            refused.message().contains("parameters[mkfsOptions]: \"-F\" is not an allowed option"),
            "{refused}"
        );

        // Parameters that only nodes read can still be changed, because the volume was never published.
        request.parameters.insert("mkfsOptions".to_owned(), "-m 1".to_owned());
        let corrected = retry("create again", || csi.create(request.clone())).await?;
        ensure!(corrected.volume_id == volume.volume_id, "{corrected:?}");
        ensure!(
            corrected.volume_context.get("mkfsOptions").is_some_and(|found| found == "-m 1"),
            "{corrected:?}"
        );
        request.parameters.insert("nvmePort".to_owned(), "4421".to_owned());
        let other = csi.create(request).await.err().context("accepted another port")?;
        ensure!(other.code() == Code::AlreadyExists, "{other}");
        ensure!(other.message().contains("nvmePort: it has "), "{other}");
        Ok(())
    })
    .await
}
