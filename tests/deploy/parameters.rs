//! The chart and a real controller get the same parameters of classes, and have to refuse the same ones. Keys, limits and options
//! are taken from the controller's refusals and from the chart's table, so one that only one side has is tried too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Output;

use anyhow::{Context, Result, bail, ensure};
use csi_client::{Csi, context, create, file_system, is_transient, of_volume, rwx_block};
use lab::dev::{Appliance, Cluster, Server};
use proto::csi::v1::{CreateVolumeGroupSnapshotRequest, CreateVolumeRequest};
use serde_json::{Value, json};
use tests::Lab;
use tests::requests::{MIB, retry};
use tonic::{Code, Status};

use crate::api_server::template_in;
use crate::chart::{expect_refusal, objects_of, stderr, template_flags};
use crate::{expect_none, root};

type Class = BTreeMap<String, String>;
type Pairs<'a> = &'a [(&'a str, &'a str)];

/// The source in each request. It does not exist, so nothing is created.
const ABSENT: &str = "pvc-00000000-0000-0000-0000-000000000001";
const PROVISIONERS_FS_TYPE: &str = "csi.storage.k8s.io/fstype";
/// Values for each key, separated by `|`.
const FOR_ALL: &str = "|0|-0|060|+60|60 |1d|99999999999999999999|true|false|True|yes";
/// The other parameters of a class, a key, and values for it.
const ROWS: [(Pairs<'_>, &str, &str); 22] = [
    (&[], "rdsAddress", "192.0.2.1"),
    (&[("nqnPrefix", "nqn.2000-02.com.mikrotik")], "sshPort", "22"),
    (&[], "readBytesPerSecond", "1.5Gi|5e7|50MiB|50 mb|50m|50 M|.5G|1.2.3M|0.01T|1e|65535.9"),
    (&[], "pool", "fast"),
    (&[], "readIops", "unlimited|9|10|5k|5K|1.5k|k|10M|10000001"),
    (&[], "writeBytesPerSecond", "65535|64Ki|64k|10Mi|10MB|107G|100Gi|107374182401"),
    (&[], "poolselector", "tier=fast"),
    (&[], "preallocate", "true"),
    (&[], "fstype", "xfs"),
    (&[], "fsType", "ext4|xfs|XFS|ext3|btrfs"),
    (&[], "csi.storage.k8s.io/node-stage-secret-name", "any"),
    (&[], "volumePath", "/a|/a/b.c_-|a|/|/a/|/a//b|/.a|/a/../b|/a..b|/a b|/ä"),
    (
        &[],
        "nvmeAddress",
        "192.0.2.255|192.0.2.256|192.0.2|192.0.2.01|192.0.2.1.|192.0.2.1:4420|A-1.test.|1.test|a..test|a-.test|a_b",
    ),
    (
        &[],
        "nvmeAddress",
        "2001:DB8::1|::|1::|:::|1::2::3|12345::|[::1]|::ffff:192.0.2.1|::192.0.2.256|1:2:3:4:5:6:192.0.2.1",
    ),
    (&[], "nvmeAddress", "1:2:3:4:5:6:7|1:2:3:4:5:6:7::|1:2:3:4:5:6:7:8|1:2:3:4::5:6:7:8|1:2:3:4:5:6:7:8:9"),
    (&[("pools", "fast")], "nvmeAddress", "192.0.2.30|192.0.2.31|192.0.2.32"),
    (&[("nvmePort", "4420")], "pools", "fast| fast , fast|fast,default|fast,|Fast|slow"),
    (
        &[],
        "poolSelector",
        "tier=fast| tier = fast|tier=slow|tier|tier=|tier!=fast|tier==fast|tier=fast,tier=fast",
    ),
    (&[("pools", "default,fast")], "poolSelector", " |tier=fast"),
    (&[("preallocated", "true")], "trimIntervalSeconds", "0|60"),
    (
        &[],
        "mkfsOptions",
        " |-|-m0  -D|-m 0.5|-m -D|-m 1..2|-D1|-m 0 1|-O ^mmp,quota|-O mmp,|-E stride=/a|-E stride=8,x",
    ),
    (&[(PROVISIONERS_FS_TYPE, "xfs")], "mkfsOptions", "-K|-D|-K -D"),
];

fn chart_file(name: &str) -> Result<String> {
    Ok(fs::read_to_string(root().join("deploy/chart").join(name))?)
}

fn keys(table: &Value) -> impl Iterator<Item = String> {
    table.as_object().into_iter().flat_map(|table| table.keys().cloned())
}

/// The words of a message after `mark`.
fn listed(message: &str, mark: &str) -> BTreeSet<String> {
    let list = message.split_once(mark).unwrap_or_default().1;
    list.split([' ', ',']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// `None` if the controller got as far as the missing source.
async fn refusal<T>(call: impl AsyncFn() -> Result<T, Status>) -> Result<Option<String>> {
    let settled = || async {
        match call().await {
            Err(status) if is_transient(&status) => Err(status),
            answer => Ok(answer.err()),
        }
    };
    match retry("a verdict", settled).await? {
        Some(status) if status.code() == Code::NotFound => Ok(None),
        Some(status) if status.code() == Code::InvalidArgument => Ok(Some(status.message().to_owned())),
        other => bail!("this is no verdict on the parameters: {other:?}"),
    }
}

/// `None` if a block claim or one with a file system is accepted.
async fn refusal_of_claims(csi: &Csi, class: &Class) -> Result<Option<String>> {
    let fs_type = class.get(PROVISIONERS_FS_TYPE).cloned().unwrap_or_default();
    let mut why = None;
    for capability in [rwx_block(), file_system(&fs_type)] {
        let request = CreateVolumeRequest {
            parameters: class.clone(),
            volume_capabilities: vec![capability],
            volume_content_source: Some(of_volume(ABSENT)),
            ..create("claim", 1024 * MIB)
        };
        why = refusal(async || csi.create(request.clone()).await)
            .await
            .with_context(|| format!("{class:?}"))?;
        if why.is_none() {
            break;
        }
    }
    Ok(why)
}

/// What the controller offers after `mark` when it refuses these parameters.
async fn offered(csi: &Csi, pairs: Pairs<'_>, mark: &str) -> Result<BTreeSet<String>> {
    Ok(listed(&refusal_of_claims(csi, &context(pairs)).await?.unwrap_or_default(), mark))
}

/// Each key of the controller, with values that include its words and both sides of its limits.
async fn classes_for_keys(csi: &Csi, rules: &Value) -> Result<Vec<Class>> {
    let known = offered(csi, &[("unknown", "")], "parameters are").await?;
    let mut of_chart: BTreeSet<String> = serde_json::from_value(rules["others"].clone())?;
    of_chart.extend(keys(&rules["numbers"]).chain(keys(&rules["words"])).chain(keys(&rules["rates"])));
    ensure!(known == of_chart, "the driver has {known:?}, and deploy/chart/parameters.yaml {of_chart:?}");
    let mut classes = Vec::new();
    for key in &known {
        let mut values = offered(csi, &[(key, "x")], "supported are").await?;
        let range = offered(csi, &[(key, "x")], "whole number from").await?;
        ensure!(range.is_empty() == rules["numbers"][key].is_null(), "{key} is a number on one side only");
        for limit in range.iter().filter_map(|word| word.parse::<i64>().ok()) {
            values.extend([limit - 1, limit, limit + 1].map(|number| number.to_string()));
        }
        values.extend(FOR_ALL.split('|').map(str::to_owned));
        classes.extend(values.iter().map(|value| context(&[(key, value)])));
    }
    Ok(classes)
}

/// Each option that either side has, with the names of each side.
async fn classes_for_mkfs(csi: &Csi, rules: &Value) -> Result<Vec<Class>> {
    let mut classes = Vec::new();
    for fs_type in keys(&rules["mkfs"]) {
        let (table, fs_type) = (&rules["mkfs"][&fs_type], ("fsType", fs_type.as_str()));
        let mut options = offered(csi, &[fs_type, ("mkfsOptions", "--")], "allowed are").await?;
        ensure!(!options.is_empty(), "the driver names no options");
        options.extend(keys(table));
        for option in options {
            let names =
                offered(csi, &[fs_type, ("mkfsOptions", &format!("{option}x"))], "allowed is").await?;
            ensure!(!names.is_empty(), "the driver names no values of {option}");
            let of_chart = table[&option].as_str().unwrap_or_default().replace(' ', ",");
            for value in BTreeSet::from(["", "4k", &Vec::from_iter(names).join(","), &of_chart]) {
                classes.push(context(&[fs_type, ("mkfsOptions", &format!("{option} {value}"))]));
            }
        }
    }
    Ok(classes)
}

fn written_classes() -> Vec<Class> {
    let mut classes = Vec::new();
    for (others, key, values) in ROWS {
        classes.extend(values.split('|').map(|value| context(&[others, &[(key, value)]].concat())));
    }
    for (key, start, part, most) in [
        ("volumePath", "/", "a", 254),
        ("nvmeAddress", "", "a", 63),
        ("nvmeAddress", "a", ".a", 126),
        ("mkfsOptions", "", "-D ", 32),
        ("mkfsOptions", "-m", "0", 510),
    ] {
        classes.extend(
            [most, most + 1].map(|count| context(&[(key, &format!("{start}{}", part.repeat(count)))])),
        );
    }
    classes
}

/// With the appliances of the test's controller. The classes are named `c0`, `c1`, and so on.
fn template(classes: &[Class]) -> Result<Output> {
    let named = classes
        .iter()
        .enumerate()
        .map(|(index, class)| json!({"name": format!("c{index}"), "parameters": class}));
    let fast = json!({"address": "192.0.2.30", "allowedStorageIPs": ["192.0.2.31"], "secretName": "keys", "labels": {"tier": "fast"}});
    let file = tempfile::NamedTempFile::new()?;
    fs::write(
        &file,
        json!({"storageClasses": Vec::from_iter(named), "appliances": {"fast": fast}}).to_string(),
    )?;
    Ok(template_flags("linux", &[&format!("--values={}", file.path().display())]))
}

async fn compare_storage_classes(csi: &Csi) -> Result<()> {
    let rules: Value = serde_saphyr::from_str(&chart_file("parameters.yaml")?)?;
    let classes =
        [classes_for_keys(csi, &rules).await?, classes_for_mkfs(csi, &rules).await?, written_classes()]
            .concat();
    let printed = stderr(&template(&classes)?);
    let mut differences = Vec::new();
    for (index, class) in classes.iter().enumerate() {
        let place = format!("storageClasses: c{index}: ");
        let chart = printed.lines().find(|line| line.contains(&place));
        let driver = refusal_of_claims(csi, class).await?;
        if chart.is_some() != driver.is_some() {
            differences.push(format!("{class:?}: the chart says {chart:?}, the driver {driver:?}"));
        }
    }
    expect_none("the chart and the driver refuse the same classes", &differences);
    Ok(())
}

/// The chart writes their parameters itself, from values that its schema limits.
async fn compare_snapshot_classes(csi: &Csi) -> Result<()> {
    let refusals = async |key: &str, value: &str| {
        let group = CreateVolumeGroupSnapshotRequest {
            name: "group".to_owned(),
            source_volume_ids: vec![ABSENT.to_owned()],
            parameters: context(&[(key, value)]),
            ..Default::default()
        };
        anyhow::Ok([
            refusal(async || csi.snapshot_with("one", ABSENT, &[(key, value)]).await).await?,
            refusal(async || csi.group_controller().create_volume_group_snapshot(group.clone()).await)
                .await?,
        ])
    };
    let objects =
        objects_of(&template_flags("linux", &["--set=snapshots.backups.enabled=true,snapshots.groups=true"]));
    let schema: Value = serde_json::from_str(&chart_file("values.schema.json")?)?;
    for (index, kind) in ["VolumeSnapshotClass", "VolumeGroupSnapshotClass"].into_iter().enumerate() {
        let rendered: Class =
            serde_json::from_value(objects.find(kind, "rds-backup").context(kind)?["parameters"].clone())?;
        let known = listed(refusals("unknown", "").await?[index].as_deref().unwrap_or_default(), "have only");
        ensure!(known.iter().eq(rendered.keys()), "{kind}: the driver has {known:?}, the chart {rendered:?}");
        for (key, value) in &rendered {
            let rule = &schema["properties"]["snapshots"]["properties"]["backups"]["properties"][key];
            let (least, most) =
                rule["minimum"].as_i64().zip(rule["maximum"].as_i64()).context("no limits")?;
            for number in [least - 1, least, value.parse()?, most, most + 1] {
                let driver = &refusals(key, &number.to_string()).await?[index];
                ensure!(
                    driver.is_none() == (least..=most).contains(&number),
                    "{kind}: {key} {number}: {driver:?}"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chart_and_the_driver_refuse_the_same_parameters() -> Result<()> {
    let settings = toml::toml! {
        labels = { tier = "fast" }
        volumes = { volume_path = "/fast", nvme_address = "192.0.2.30", allowed_nvme_addresses = ["192.0.2.31"] }
    };
    let cluster = Cluster::builder().controllers(1).nodes(0).appliance(Appliance::Linux);
    Lab::run_on(cluster.server(Server { settings, ..Server::named("fast") }), async |lab| {
        let leader = lab.leader_name().await?;
        let csi = lab.csi(&leader)?;
        compare_storage_classes(&csi).await?;
        compare_snapshot_classes(&csi).await
    })
    .await
}

#[test]
fn what_routeros_or_the_provisioner_would_refuse_is_refused_unless_the_class_exists_so() {
    let classes = json!([
        {"name": "kept", "parameters": {"fstype": "xfs"}},
        {"name": "changed", "parameters": {"preallocated": "true"}},
        {"name": "twice", "parameters": {"fsType": "xfs", PROVISIONERS_FS_TYPE: "xfs"}},
        {"name": "typo", "parameters": {"csi.storage.k8s.io/fsType": "xfs"}},
    ]);
    let installed = ["kept", "changed"].map(|name| {
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
               "parameters": {"fstype": "xfs"}})
    });
    let output = template_in(&installed, "minimal", &[&format!("--set-json=storageClasses={classes}")]);
    expect_refusal(&output, "changed: preallocated: needs a Linux server");
    expect_refusal(&output, "twice: csi.storage.k8s.io/fstype: the provisioner refuses");
    expect_refusal(&output, "typo: csi.storage.k8s.io/fsType: is not a parameter");
    assert!(!stderr(&output).contains("kept"), "{}", stderr(&output));
}
