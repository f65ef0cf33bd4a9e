//! Real controllers with a mirrored pair whose servers never answer. The long cases of `tests/vm` have the real servers.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use tests::Lab;
use tests::ctl::{ctl, ctl_ok};
use tests::requests::eventually;

use crate::linux::cluster;

async fn expect_refused(lab: &Lab, words: &[&str], why: &str) -> Result<()> {
    let output = ctl(lab, &[&["pair"], words].concat()).await?;
    ensure!(!output.success && output.stderr.contains(why), "{words:?}: {}{}", output.stdout, output.stderr);
    Ok(())
}

#[tokio::test]
async fn silent_servers_are_shown_and_none_is_promoted() -> Result<()> {
    Lab::run_on(cluster().controllers(1), async |lab| {
        expect_refused(lab, &[], "no appliance is a mirrored pair").await?;
        let floating = TcpListener::bind("127.0.0.9:0")?;
        let port = floating.local_addr()?.port();
        let _servers = [TcpListener::bind(("127.0.0.3", port))?, TcpListener::bind(("127.0.0.4", port))?];
        let (name, keys) = (lab.controllers().remove(0), lab.directory().join("ssh"));
        let [client_key, host_key] = ["client", "host.pub"].map(|file| keys.join(file).display().to_string());
        let settings = toml::toml! {
            volumes = { nvme_address = "127.0.0.9", volume_path = "/volumes" }
            [login]
            kind = "linux"
            address = "127.0.0.9"
            port = port
            private_key_file = client_key
            host_key_file = host_key
            pair = { servers = ["127.0.0.3", "127.0.0.4"], automatic_takeover = true }
        };
        lab.terminate(&name).await?;
        lab.change_appliances(&name, |all| drop(all.insert("two".to_owned(), settings.into())))?;
        lab.start_again(&name).await?;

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
            (&["--appliance", "default"], "default is no mirrored pair"),
        ] {
            expect_refused(lab, words, why).await?;
        }
        Ok(())
    })
    .await
}
