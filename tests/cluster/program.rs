//! The program's command line: a scenario of `rds-csi dev`, invalid flags and settings, and `ctl`.

use std::fs;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use lab::dev::Cluster;
use serde::Deserialize;
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, tools};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

pub(crate) const RUN_LIMIT_S: u64 = 240;

/// How long a program may take to exit after SIGTERM.
const STOP_LIMIT_S: u64 = 20;

/// Exit status for invalid flags and settings. A scenario with a failed check exits with 1.
const USAGE_STATUS: i32 = 2;

/// The JSON output of a scenario.
#[derive(Debug, Deserialize)]
struct Report {
    all_checks_held: bool,
    steps: Vec<Step>,
}

#[derive(Debug, Deserialize)]
struct Step {
    name: String,
    checks: Vec<Check>,
}

#[derive(Debug, Deserialize)]
struct Check {
    what: String,
    held: bool,
    expected: String,
    came: String,
}

async fn run(arguments: &[&str]) -> Result<Output> {
    let output = Command::new(tools::rds_csi()?)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .output();
    let limit = Duration::from_secs(RUN_LIMIT_S);
    timeout(limit, output)
        .await
        .with_context(|| format!("{arguments:?} did not exit within {RUN_LIMIT_S} s"))?
        .context("cannot start rds-csi")
}

/// Runs the scenario. It must make at least this many checks, and all of them must pass.
pub(crate) async fn run_scenario(appliance: &str, scenario: &str, least_checks: usize) -> Result<()> {
    let output = run(&["dev", "--appliance", appliance, "--scenario", scenario, "--json"]).await?;
    let log = String::from_utf8_lossy(&output.stderr);
    let report: Report = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("{}: no JSON on standard output; standard error: {log}", output.status))?;
    for step in &report.steps {
        println!("{}", step.name);
        for Check { what, held, expected, came } in &step.checks {
            ensure!(*held, "{}: {what}: expected {expected}, got {came}; standard error: {log}", step.name);
            println!("  {what}: {came}");
        }
    }
    let checks: usize = report.steps.iter().map(|step| step.checks.len()).sum();
    ensure!(report.all_checks_held && checks >= least_checks, "only {checks} checks: {report:?}");
    ensure!(output.status.code() == Some(0), "{}: {log}", output.status);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_survives_its_leader() -> Result<()> {
    run_scenario("routeros", "migration-failover", 20).await?;
    run_scenario("linux", "migration-failover", 20).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_invalid_flags_are_reported_together() -> Result<()> {
    let output = run(&["dev", "--controllers", "2", "--nodes", "99"]).await?;
    expect_usage(&output, &["--controllers 2", "--nodes 99"])
}

#[tokio::test(flavor = "multi_thread")]
async fn all_invalid_settings_are_reported_together() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("node.toml");
    let settings = "node_id = 'node a'\ncontrollers = ['no-port']\ncsi_socket = 'relative.sock'\n\
                    [tls]\nca = '/nowhere/ca'\ncert = '/nowhere/cert'\nkey = '/nowhere/key'\n\
                    [fabric]\nkind = 'fake'\ndirectory = '/nowhere'\n";
    fs::write(&path, settings)?;
    let output = run(&["node", "--config", &path.display().to_string()]).await?;
    expect_usage(
        &output,
        &["node_id", "controllers", "csi_socket", "/nowhere/ca", "/nowhere/cert", "/nowhere/key"],
    )
}

fn expect_usage(output: &Output, named: &[&str]) -> Result<()> {
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(USAGE_STATUS), "{}: {printed}", output.status);
    for name in named {
        ensure!(printed.contains(name), "{name} is not named: {printed}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_value_is_answered_with_the_valid_ones() -> Result<()> {
    for (line, named) in [
        (
            &["--log", "verbose", "controller", "--config", "/nowhere"][..],
            &["verbose", "error, warn, info, debug"][..],
        ),
        (&["--log", "info,replica=wran", "ctl", "status"], &["wran", "error, warn, info, debug"]),
        (&["--log-format", "xml", "ctl", "status"], &["xml", "auto, human, json"]),
        (&["ctl", "status", "-o", "yaml"], &["yaml", "table, json"]),
        (&["dev", "--fabric", "nvme"], &["nvme", "fake, loop"]),
    ] {
        expect_usage(&run(line).await?, named)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_in_the_same_directory_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().display().to_string();
    Lab::run_on(Cluster::builder().directory(directory.path()), async |lab| {
        let files =
            [lab.operator_access(), lab.config_path("controller-0"), directory.path().join("cluster.toml")];
        let read = || files.iter().map(fs::read).collect::<Result<Vec<_>, _>>();
        let before = read()?;
        let output = run(&["dev", "--data-dir", &path]).await?;
        let printed = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(1) && printed.contains("running in"),
            "{}: {printed}",
            output.status
        );
        ensure!(read()? == before, "the second cluster changed files of the first");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_with_a_closed_log_pipe_keeps_running_and_obeys_sigterm() -> Result<()> {
    Lab::run(async |lab| {
        for (name, role) in [(lab.follower_name().await?, "controller"), ("node-a".to_owned(), "node")] {
            lab.kill(&name)?;
            let named = if role == "node" { "--node-id" } else { "--name" };
            let mut program = Command::new(tools::rds_csi()?)
                .args(["--log", "info", role, named, &name, "--config"])
                .arg(lab.config_path(&name))
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .kill_on_drop(true)
                .spawn()?;
            eventually("the metrics are served", async || lab.metrics(&name).await).await?;
            // Like a pipe to `head`.
            drop((program.stdout.take(), program.stderr.take()));
            sleep(Duration::from_secs(2)).await;
            let pid = program.id().context("the program exited by itself")?.to_string();
            Command::new("kill").args(["-TERM", &pid]).status().await?;
            let ended = timeout(Duration::from_secs(STOP_LIMIT_S), program.wait()).await;
            let status = ended.with_context(|| format!("the {role} ignores SIGTERM"))??;
            ensure!(status.success(), "{role}: {status}");
            lab.start_again(&name).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_a_quorum_reports_no_leader() -> Result<()> {
    Lab::run(async |lab| {
        let survivor = lab.follower_name().await?;
        let others: Vec<_> = lab.controllers().into_iter().filter(|name| *name != survivor).collect();
        for name in &others {
            lab.kill(name)?;
        }
        let access = lab.operator_access().display().to_string();
        eventually("the status reports the lost quorum", async || {
            let output = run(&["ctl", "status", "--config", &access, "-o", "json"]).await?;
            let status: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            ensure!(status["leader_id"].is_null(), "{status}");
            ensure!(status["trouble"].as_str().is_some_and(|why| why.contains("no quorum")), "{status}");
            for replica in status["replicas"].as_array().into_iter().flatten() {
                let is_dead = others.iter().any(|name| replica["name"] == name.as_str());
                ensure!(!is_dead || replica["role"] == "unknown", "{replica}");
            }
            Ok(())
        })
        .await?;
        let output = run(&["ctl", "--config", &access, "status"]).await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(text.matches("unreachable").count() == 2 && text.contains("none known"), "{text}");
        for name in &others {
            lab.start_again(name).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_volumes_are_force_detached_from_a_node_that_is_off() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        for name in ["one", "two"] {
            let id = retry("create", || csi.create(create(name, MIB))).await?.volume_id;
            retry("publish", || csi.publish(&id, "node-a")).await?;
        }
        let access = lab.operator_access().display().to_string();
        let arguments = ["ctl", "detach", "--all", "node-a", "--node-is-off", "--yes", "--config", &access];
        let output = run(&arguments).await?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let detached = printed.matches("was force-detached from node node-a").count();
        ensure!(output.status.success() && detached == 2, "{printed}");
        let ledger = lab.ledger().await?;
        ensure!(ledger.iter().all(|volume| volume.attachments.is_empty()), "{ledger:?}");
        Ok(())
    })
    .await
}
