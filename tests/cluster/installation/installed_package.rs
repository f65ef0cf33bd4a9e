//! The Debian package, installed in a throwaway overlay of this machine, behind a real sshd. The kernel's target is
//! simulated, and systemd does not run.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use backend::{ApplianceConfig, ApplianceKind, GREETING, SERVE_COMMAND};
use routeros_simulator::generate_client_key;
use state_machine::HostAddress;
use tests::requests::eventually;
use tests::tools;
use tests::vm::{Artifacts, free_port};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

/// Runs the script `$1` in an overlay, which has the present directory at /mnt, and the packages `$0` at /media.
const IN_OVERLAY: &str = r#"
    mkdir overlay; mount -t tmpfs none overlay; mkdir overlay/upper overlay/work overlay/merged
    mount -t overlay -o lowerdir=/,upperdir=overlay/upper,workdir=overlay/work none overlay/merged
    mount --bind . overlay/merged/mnt; mount --bind "$0" overlay/merged/media
    cd overlay/merged; mount --bind /dev dev; mount -t proc none proc; mount -t tmpfs -o mode=755 none run
    exec chroot . sh -eux -c "$1""#;

fn installation(client_key: &str, port: u16) -> String {
    format!(
        r#"printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
        DEBIAN_FRONTEND=noninteractive dpkg --install --no-triggers /media/*.deb /mnt/*.deb >&2
        enabled=/etc/systemd/system/multi-user.target.wants; test -L $enabled/rds-csi-exports.service
        dpkg --purge --no-triggers rds-csi-server >&2; ln -s /usr/lib/systemd/system/rds-csi-pair.service $enabled
        dpkg --install --no-triggers /mnt/*.deb >&2; test ! -L $enabled/rds-csi-exports.service
        grep -q 'storage-server setup' /usr/share/man/man1/rds-csi.1
        bash -ec '. /usr/share/bash-completion/completions/rds-csi; complete -p rds-csi' >&2
        mkdir -p /srv/rds-csi /run/sshd
        sed -i 's/0.0.0.0:4420/127.0.0.1:{port}/; $a simulated_nvmet = "/run/nvmet"' /etc/rds-csi/storage-server.toml
        rds-csi storage-server init >&2
        echo 'restrict,command="{SERVE_COMMAND}" {client_key}' >>/var/lib/rds-csi/.ssh/authorized_keys
        rds-csi storage-server check >&2
        rds-csi storage-server run >&2 &
        test ! -e /etc/sudoers.d/rds-csi; test -L /usr/lib/systemd/system/rds-csi-space.service
        for forbidden in 'sudo -n true' '{SERVE_COMMAND}' 'ls /srv/rds-csi/.rds-csi' 'touch ~/.ssh/authorized_keys'; do
            if su rds-csi -s /bin/sh -c "$forbidden"; then exit 1; fi
        done
        su rds-csi -c 'echo a shell' | grep -x '{GREETING}' >&2
        echo installed
        exec /usr/sbin/sshd -De -f /dev/null -h /mnt/host -o ListenAddress=127.0.0.1:{port}"#
    )
}

#[tokio::test]
async fn the_installed_package_serves_the_authorized_key_only() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut build =
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy/server/build-package"));
    build
        .arg("")
        .arg(tools::rds_csi_of_image()?)
        .arg(directory.path())
        .env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    ensure!(build.status().await?.success(), "cannot build the package");
    let key = |name: &str| generate_client_key(&directory.path().join(name));
    let (host_key, client_key, _, port) = (key("host")?, key("client")?, key("other")?, free_port()?);

    let mut machine = Command::new("unshare")
        .args(["--mount", "--pid", "--kill-child", "sh", "-euc", IN_OVERLAY])
        .arg(Artifacts::find()?.server_packages())
        .arg(installation(&client_key, port))
        .current_dir(&directory)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let printed = BufReader::new(machine.stdout.take().context("no output")?).lines().next_line().await?;
    ensure!(printed.as_deref() == Some("installed"), "the installation failed");

    let client = |name: &str| {
        let config = ApplianceConfig::new(
            HostAddress::parse("127.0.0.1")?,
            directory.path().join(name),
            vec![host_key.clone()],
        );
        anyhow::Ok(backend::open(ApplianceConfig { kind: ApplianceKind::Linux, port, ..config }, |_, _| ())?)
    };
    let leader = client("client")?;
    eventually("the server accepts a term", async || Ok(leader.fencing.begin_term(7).await?)).await?;
    ensure!(client("client")?.fencing.highest_term().await? == 7);
    let refused = client("other")?.fencing.highest_term().await;
    ensure!(format!("{refused:?}").contains("rejected the SSH key of user rds-csi"), "{refused:?}");
    Ok(())
}
