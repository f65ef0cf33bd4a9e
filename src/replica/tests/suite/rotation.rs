//! Replacement of certificates and of their authority in a running cluster.

use std::fs;

use proto::peer::v1::IdentifyRequest;
use replica::{TlsFiles, ask_to_hand_over};

use crate::harness::{Authority, Cluster};
use crate::security::client;

/// Replaces the certificate of replica `i` with one from `authority`.
fn reissue(cluster: &Cluster, authority: &Authority, i: usize) {
    let name = &cluster.peers[i].name;
    let (new, used) = (authority.issue("replica", name), files_of(cluster, i));
    fs::rename(new.cert, used.cert).unwrap();
    fs::rename(new.key, used.key).unwrap();
}

fn files_of(cluster: &Cluster, i: usize) -> TlsFiles {
    let (dir, name) = (cluster.dir.path().join("tls"), &cluster.peers[i].name);
    let file = |kind: &str| dir.join(format!("replica-{name}.{kind}.pem"));
    TlsFiles { ca: dir.join("ca.pem"), cert: file("cert"), key: file("key") }
}

/// Makes all replicas read their files.
fn reread(cluster: &Cluster) {
    for i in 0..3 {
        assert!(cluster.running(i).tls.reread().unwrap(), "replica {i} found no change");
    }
}

#[tokio::test]
async fn the_authority_can_be_replaced_without_interruption() {
    let mut cluster = Cluster::formed().await;
    let old = cluster.authority.issue("replica", "old");
    let new = Authority::new(&cluster.dir.path().join("new-tls"));
    let new_files = new.issue("replica", "new");
    let ca = files_of(&cluster, 0).ca;
    let old_only = cluster.dir.path().join("old-only.pem");
    fs::copy(&ca, &old_only).unwrap();
    let mut early = client(&cluster, 0, &old).await.unwrap();
    early.identify(IdentifyRequest::default()).await.unwrap();

    // First both authorities are trusted, then the new one signs all certificates, then the old one is
    // removed.
    fs::write(&ca, format!("{}{}", cluster.authority.pem(), new.pem())).unwrap();
    reread(&cluster);
    for i in 0..3 {
        reissue(&cluster, &new, i);
    }
    reread(&cluster);
    let both = TlsFiles { ca: new_files.ca.clone(), ..old.clone() };
    assert!(
        client(&cluster, 0, &both).await.is_ok(),
        "certificates of the old authority must be accepted while it is trusted"
    );
    fs::write(&ca, new.pem()).unwrap();
    reread(&cluster);

    // The removal closes open connections with old certificates. New ones need a certificate of the new
    // authority.
    assert!(
        early.identify(IdentifyRequest::default()).await.is_err(),
        "a connection with an old certificate is still open"
    );
    client(&cluster, 0, &new_files).await.unwrap().identify(IdentifyRequest::default()).await.unwrap();
    let trusts_old = TlsFiles { ca: old_only, ..new_files.clone() };
    assert!(
        client(&cluster, 0, &trusts_old).await.is_err(),
        "the replica still presents its old certificate"
    );
    let presents_old = TlsFiles { ca: new.issue("replica", "x").ca, ..old };
    let accepted = match client(&cluster, 0, &presents_old).await {
        Ok(mut client) => client.identify(IdentifyRequest::default()).await.is_ok(),
        Err(_) => false,
    };
    assert!(!accepted, "the old authority is still trusted");

    // The replicas' own connections use the new certificates too: a restarted replica can communicate with
    // the others.
    let follower = cluster.follower().await;
    cluster.crash(follower).await;
    let config = replica::ReplicaConfig { tls: files_of(&cluster, follower), ..cluster.config(follower) };
    fs::write(&ca, new.pem()).unwrap();
    reissue(&cluster, &new, follower);
    cluster.try_start(follower, config).await.unwrap();
    cluster.propose(follower, 1).await.unwrap();
    cluster.until_equal().await;
}

#[tokio::test]
async fn invalid_files_do_not_replace_the_certificate_in_use() {
    let mut cluster = Cluster::new();
    cluster.start(0).await;
    let caller = cluster.authority.issue("replica", "caller");
    let files = files_of(&cluster, 0);
    let good = [&files.ca, &files.cert, &files.key].map(|path| (path.clone(), fs::read(path).unwrap()));
    let other = cluster.authority.issue("replica", "other");
    for (path, content) in [
        (&files.cert, good[1].1[..good[1].1.len() / 2].to_vec()),
        (&files.key, Vec::new()),
        (&files.key, fs::read(&other.key).unwrap()),
        (&files.ca, b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".to_vec()),
        (&files.ca, Vec::new()),
    ] {
        fs::write(path, content).unwrap();
        let error = cluster.running(0).tls.reread().unwrap_err().to_string();
        let named = [path, &files.cert].iter().any(|path| error.contains(&*path.to_string_lossy()));
        assert!(named, "{error}");
        for (path, content) in &good {
            fs::write(path, content).unwrap();
        }
        client(&cluster, 0, &caller).await.unwrap().identify(IdentifyRequest::default()).await.unwrap();
    }
    fs::remove_file(&files.cert).unwrap();
    assert!(cluster.running(0).tls.reread().unwrap_err().to_string().contains("cannot read"));
    client(&cluster, 0, &caller).await.unwrap().identify(IdentifyRequest::default()).await.unwrap();
    // A newly started program has no earlier certificate to use.
    assert!(ask_to_hand_over(files, "127.0.0.1:1").await.unwrap_err().contains("cannot read"));
}
