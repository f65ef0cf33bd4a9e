//! Real controllers with a mirrored pair whose servers never answer. The long cases of `tests/vm` have the real servers.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use tests::Lab;
use tests::ctl::{ctl, ctl_ok};
use tests::requests::eventually;

use crate::pools::linux::cluster;

async fn expect_refused(lab: &Lab, words: &[&str], why: &str) -> Result<()> {
    let output = ctl(lab, &[&["pair"], words].concat()).await?;
    ensure!(!output.success && output.stderr.contains(why), "{words:?}: {}{}", output.stdout, output.stderr);
    Ok(())
}

/// They accept connections, and say nothing: the floating address, and each server's own.
fn silent_servers() -> Result<[TcpListener; 3]> {
    let floating = TcpListener::bind("127.0.0.9:0")?;
    let port = floating.local_addr()?.port();
    Ok([floating, TcpListener::bind(("127.0.0.3", port))?, TcpListener::bind(("127.0.0.4", port))?])
}

/// Restarts a controller with the appliance `two`.
async fn configure(lab: &mut Lab, name: &str, servers: &[TcpListener; 3], is_pair: bool) -> Result<()> {
    let (port, keys) = (servers[0].local_addr()?.port(), lab.directory().join("ssh"));
    let [client_key, host_key] = ["client", "host.pub"].map(|file| keys.join(file).display().to_string());
    let mut login = toml::toml! {
        kind = "linux"
        address = "127.0.0.9"
        port = port
        private_key_file = client_key
        host_key_file = host_key
        connect_timeout_ms = 1_000
        pair = { servers = ["127.0.0.3", "127.0.0.4"], automatic_takeover = true }
    };
    login.retain(|key, _| is_pair || key != "pair");
    let settings = toml::toml! {
        login = login
        volumes = { nvme_address = "127.0.0.9", volume_path = "/volumes" }
    };
    lab.terminate(name).await?;
    lab.change_appliances(name, |all| drop(all.insert("two".to_owned(), settings.into())))?;
    lab.start_again(name).await
}

#[tokio::test]
async fn the_leader_is_asked_about_a_pair() -> Result<()> {
    Lab::run_on(cluster().nodes(0), async |lab| {
        let servers = silent_servers()?;
        // The first one that `ctl` calls knows no pair. A restart ends its leadership.
        for (name, is_pair) in [("controller-2", true), ("controller-1", true), ("controller-0", false)] {
            configure(lab, name, &servers, is_pair).await?;
        }
        eventually("the pair is shown", async || {
            if lab.leader_name().await? == "controller-0" {
                configure(lab, "controller-0", &servers, false).await?;
            }
            ctl_ok(lab, &["pair"]).await.map(drop)
        })
        .await
    })
    .await
}

#[tokio::test]
async fn silent_servers_are_shown_and_none_is_promoted() -> Result<()> {
    Lab::run_on(cluster().controllers(1), async |lab| {
        expect_refused(lab, &[], "no pool is a mirrored pair").await?;
        let (name, servers) = (lab.controllers().remove(0), silent_servers()?);
        configure(lab, &name, &servers, true).await?;
        eventually("the ledger has the finding", async || {
            let status = ctl_ok(lab, &["status"]).await?;
            ensure!(status.contains("both servers have to answer"), "{status}");
            let metrics = lab.metrics(&name).await?;
            ensure!(metrics.contains("rds_csi_pair_current_copies{appliance=\"two\"} 0"), "{metrics}");
            Ok(())
        })
        .await?;
        let shown = ctl_ok(lab, &["pair"]).await?;
        ensure!(
            shown.contains("two: not adopted; current copies: 0") && shown.contains("127.0.0.4"),
            "{shown}"
        );
        for (words, why) in [
            (&["take-over"][..], "does not know which server is the primary"),
            (&["switch-over"], "does not know which server is the primary"),
            (&["adopt"], "a server does not answer"),
            (&["take-over", "--to", "127.0.0.3"], "--lose-acknowledged-writes"),
            (&["take-over", "--to", "127.0.0.3", "--lose-acknowledged-writes"], "127.0.0.3 does not answer"),
            (
                &["take-over", "--to", "elsewhere", "--lose-acknowledged-writes"],
                "must be 127.0.0.3 or 127.0.0.4",
            ),
            (&["forget", "--appliance", "two"], "is a pair in the settings"),
            (&["--pool", "default"], "default is no mirrored pair"),
        ] {
            expect_refused(lab, words, why).await?;
        }

        configure(lab, &name, &servers, false).await?;
        eventually("the finding ends with the setting", async || {
            let status = ctl_ok(lab, &["status", "-o", "json"]).await?;
            ensure!(
                status.contains("cannot compare") && !status.contains("both servers have to answer"),
                "{status}"
            );
            Ok(())
        })
        .await
    })
    .await
}
