//! `rds-csi certificates` with a simulated API server, and a cluster that uses the certificates that it
//! created.

use std::fs;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use csi_client::create;
use jiff::Timestamp;
use lab::dev::Cluster;
use serde_json::{Value, json};
use tests::kubernetes::SimulatedApiServer;
use tests::requests::{MIB, retry};
use tests::{Lab, tools};
use tokio::process::Command;

const CA: &str = "rds-csi-ca";
const CONTROLLERS: &str = "rds-csi-controller-tls";
const OPERATOR: &str = "rds-csi-operator-tls";
const NODES: &str = "rds-csi-node-ca";

/// Delay until the webhook configuration is created, for which the program waits.
const COMES_LATER: Duration = Duration::from_secs(2);

/// Runs `rds-csi certificates`. `controller` is the name of the StatefulSet with `controller-0` to
/// `controller-2`.
async fn run(server: &SimulatedApiServer, more: &[&str]) -> Result<Output> {
    let mut command = Command::new(tools::rds_csi()?);
    command.args(["certificates", "--simulated-api-server", &server.url(), "--namespace", "storage"]);
    command.args(["--ca-secret", CA, "--controller-secret", CONTROLLERS, "--operator-secret", OPERATOR]);
    command
        .args(["--node-secret", NODES, "--replicas", "controller", "--dns", "rds-csi.storage.svc"])
        .args(more);
    let output = command.kill_on_drop(true).output().await.context("start rds-csi")?;
    println!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    Ok(output)
}

fn secret(server: &SimulatedApiServer, name: &str) -> Result<Value> {
    server.object("/api/v1/secrets", "storage", name).with_context(|| format!("no Secret {name}"))
}

fn file(secret: &Value, key: &str) -> Result<String> {
    let text = secret["data"][key].as_str().with_context(|| format!("no {key}"))?;
    Ok(String::from_utf8(BASE64_STANDARD.decode(text)?)?)
}

/// Fails if the program printed a line of a private key.
fn expect_no_key(server: &SimulatedApiServer, output: &Output) -> Result<()> {
    let printed = [output.stdout.as_slice(), &output.stderr].map(String::from_utf8_lossy).concat();
    for name in [CA, CONTROLLERS, OPERATOR] {
        for line in file(&secret(server, name)?, "tls.key")?.lines() {
            ensure!(!printed.contains(line), "a private key of {name} was printed");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_created_once_and_kept() -> Result<()> {
    let server = SimulatedApiServer::start([]).await?;
    // The first write fails, because another client changed the object in between.
    server.refuse_writes(1);
    let first = run(&server, &[]).await?;
    ensure!(first.status.success(), "{}", first.status);
    expect_no_key(&server, &first)?;
    let all = || -> Result<Vec<Value>> {
        [CA, CONTROLLERS, OPERATOR, NODES].map(|name| secret(&server, name)).into_iter().collect()
    };
    let made = all()?;
    for secret in &made {
        ensure!(secret["type"] == "kubernetes.io/tls", "{}", secret["type"]);
        ensure!(file(secret, "ca.crt")? == file(&made[0], "tls.crt")?, "a Secret has another authority");
    }
    ensure!(file(&made[3], "tls.key")?.is_empty(), "the nodes' Secret contains a private key");
    ensure!(run(&server, &[]).await?.status.success() && all()? == made, "a second run changed a Secret");

    // With other DNS names, only the controllers' certificate is replaced.
    let other = run(&server, &["--dns", "another.storage.svc"]).await?;
    let after = all()?;
    ensure!(
        other.status.success() && after[0] == made[0] && after[2..] == made[2..],
        "more than the controllers' Secret was changed"
    );
    ensure!(file(&after[1], "tls.key")? != file(&made[1], "tls.key")?, "the private key was not replaced");
    expect_no_key(&server, &other)?;

    // A Secret with a foreign key is not overwritten, and nothing is signed without a valid authority.
    let mut foreign = secret(&server, CA)?;
    foreign["data"]["tls.key"] = secret(&server, OPERATOR)?["data"]["tls.key"].clone();
    server.put([foreign.clone()]);
    let refused = run(&server, &["--dns", "third.storage.svc"]).await?;
    ensure!(refused.status.code() == Some(1), "{}", refused.status);
    let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(printed.contains("Secret rds-csi-ca") && printed.contains("not the key of tls.crt"), "{printed}");
    ensure!(
        secret(&server, CA)?["data"] == foreign["data"] && secret(&server, CONTROLLERS)? == after[1],
        "a Secret was changed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authority_is_replaced_once_and_an_operator_gets_a_certificate() -> Result<()> {
    const ADA: &str = "rds-csi-operator-ada-tls";
    let server = SimulatedApiServer::start([]).await?;
    let person = ["--operator", "ada=rds-csi-operator-ada-tls"];
    ensure!(run(&server, &person).await?.status.success(), "the first run failed");
    let all = || -> Result<Vec<Value>> {
        [CA, CONTROLLERS, OPERATOR, ADA, NODES].map(|name| secret(&server, name)).into_iter().collect()
    };
    let old = all()?;
    // Times in certificates have a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let stolen_at = Timestamp::now().to_string();
    let replace = [&person[..], &["--authority-not-before", &stolen_at]].concat();
    ensure!(run(&server, &replace).await?.status.success(), "the replacement failed");
    let new = all()?;
    for (old, new) in old.iter().zip(&new).take(4) {
        ensure!(
            file(old, "tls.key")? != file(new, "tls.key")?,
            "a private key was kept: {}",
            new["metadata"]
        );
    }
    let (old_authority, bundle) = (file(&old[0], "tls.crt")?, file(&new[4], "ca.crt")?);
    ensure!(bundle.contains(old_authority.trim()), "the old authority is not trusted any more");
    ensure!(
        run(&server, &replace).await?.status.success() && all()? == new,
        "the authority was replaced twice"
    );

    for (flags, words) in [
        (["--authority-not-before", "2999-01-01T00:00:00Z"], "is in the future"),
        (["--authority-not-before", "yesterday"], "use a time such as 2026-12-20T12:00:00Z"),
        (["--operator", "ada"], "PERSON=SECRET"),
    ] {
        let refused = run(&server, &flags).await?;
        let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
        ensure!(refused.status.code() == Some(2) && printed.contains(words), "{flags:?}: {printed}");
    }
    ensure!(all()? == new, "a refused command changed a Secret");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_configurations_get_the_authority() -> Result<()> {
    let webhook = |name: &str| {
        json!({"name": name, "clientConfig": {"service": {"namespace": "storage", "name": "rds-csi"}},
               "sideEffects": "None", "admissionReviewVersions": ["v1"], "failurePolicy": "Ignore"})
    };
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "rds-csi-hotplug"}, "webhooks": [webhook("a.example"), webhook("b.example")]
    });
    let server = SimulatedApiServer::start([]).await?;
    let missing = run(&server, &["--webhook", "rds-csi-hotplug", "--wait", "1"]).await?;
    let printed = String::from_utf8_lossy(&missing.stderr).into_owned();
    ensure!(
        missing.status.code() == Some(1) && printed.contains("no webhook configuration rds-csi-hotplug"),
        "{printed}"
    );
    // The program waits until the configuration exists.
    let (output, ()) = tokio::join!(run(&server, &["--webhook", "rds-csi-hotplug", "--wait", "5"]), async {
        tokio::time::sleep(COMES_LATER).await;
        server.put([configuration]);
    });
    let output = output?;
    ensure!(output.status.success(), "{}", output.status);
    ensure!(String::from_utf8_lossy(&output.stdout).contains("rds-csi-hotplug: 2 webhooks"), "{output:?}");
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let configuration =
        || server.object(path, "", "rds-csi-hotplug").context("the webhook configuration was deleted");
    let after = configuration()?;
    for (index, name) in ["a.example", "b.example"].into_iter().enumerate() {
        let mut expected = webhook(name);
        expected["clientConfig"]["caBundle"] = secret(&server, CA)?["data"]["tls.crt"].clone();
        ensure!(after["webhooks"][index] == expected, "{after}");
    }
    run(&server, &["--webhook", "rds-csi-hotplug", "--wait", "1"]).await?;
    ensure!(configuration()? == after, "an unchanged configuration was written again");
    Ok(())
}

/// Three replicas share one Secret, like the pods of a StatefulSet. One of them has lost its data, and joins
/// again.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_runs_with_the_created_certificates() -> Result<()> {
    let server = SimulatedApiServer::start([]).await?;
    ensure!(run(&server, &[]).await?.status.success());
    Lab::run_on(Cluster::builder().nodes(0), async |lab| {
        let names = lab.controllers();
        for name in &names {
            lab.terminate(name).await?;
        }
        let directory = lab.certificates();
        let (controllers, operator) = (secret(&server, CONTROLLERS)?, secret(&server, OPERATOR)?);
        fs::write(directory.join("ca.pem"), file(&controllers, "ca.crt")?)?;
        let stems = names.iter().map(|name| (name.as_str(), &controllers)).chain([("operator", &operator)]);
        for (stem, secret) in stems {
            fs::write(directory.join(format!("{stem}.pem")), file(secret, "tls.crt")?)?;
            fs::write(directory.join(format!("{stem}.key")), file(secret, "tls.key")?)?;
        }
        lab.wipe(&names[0])?;
        for name in &names {
            lab.start(name)?;
        }
        for name in &names {
            lab.wait_until_ready(name).await?;
        }
        let csi = lab.csi(&names[0])?;
        retry("create", || csi.create(create("signed", MIB))).await?;
        Ok(())
    })
    .await
}
