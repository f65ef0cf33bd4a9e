//! The S3 store: SeaweedFS, on the control plane's machine.

use std::fs;
use std::process::Command;

use anyhow::Result;
use serde_json::json;

use crate::cluster::Cluster;
use crate::cluster::network::GATEWAY;
use crate::cluster::program::{Program, built, run};

const NAME: &str = "seaweedfs";
const KEY_ID: &str = "velero";

pub(crate) fn url() -> String {
    format!("http://{GATEWAY}:8333")
}

/// Creates the bucket `backups`, and the files `s3-credentials` and `password` that `docs/backups.md` asks for.
pub(crate) async fn create(cluster: &mut Cluster) -> Result<()> {
    let file = |name: &str| cluster.directory.join(name);
    let random = || fs::read_to_string("/proc/sys/kernel/random/uuid").map(|text| text.trim().to_owned());
    let key = random()?;
    fs::create_dir(file("s3"))?;
    fs::write(file("password"), random()?)?;
    fs::write(
        file("s3-credentials"),
        format!("[default]\naws_access_key_id = {KEY_ID}\naws_secret_access_key = {key}\n"),
    )?;
    let user = json!({"name": KEY_ID, "credentials": [{"accessKey": KEY_ID, "secretKey": key}], "actions": ["Admin"]});
    fs::write(file("s3.json"), json!({"identities": [user]}).to_string())?;
    start(cluster)?;
    let mut create = Command::new("curl");
    create.args(["--silent", "--show-error", "--fail-with-body", "--noproxy", "*", "--request", "PUT"]);
    create.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{KEY_ID}:{key}")]);
    create.arg(format!("{}/backups", url()));
    cluster.eventually("the store has a bucket", async || run(&mut create)).await.map(drop)
}

/// With the data that it had.
pub(crate) fn start(cluster: &mut Cluster) -> Result<()> {
    let mut weed = Command::new(built("weed")?);
    weed.current_dir(&cluster.directory).args(["server", "-dir=s3", &format!("-ip={GATEWAY}")]);
    weed.args([
        "-s3",
        "-s3.config=s3.json",
        "-master.volumeSizeLimitMB=512",
        "-volume.max=50",
        "-volume.port=9340",
    ]);
    cluster.services.push(Program::start(NAME, weed, &cluster.logs())?);
    Ok(())
}

pub(crate) fn kill(cluster: &mut Cluster) {
    cluster.services.retain(|program| program.name != NAME);
}
