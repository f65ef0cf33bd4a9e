//! Keys, settings, and appliances that do not respond.

use super::*;

#[tokio::test]
async fn a_hanging_appliance_is_unavailable_after_the_timeout() {
    let lab = lab().await;
    let config = ApplianceConfig {
        read_timeout_ms: 2_000,
        change_timeout_ms: 2_000,
        operation_timeout_ms: 4_000,
        ..lab.config()
    };
    let leader = RouterOs::new(config).unwrap();
    leader.begin_term(1).await.unwrap();
    lab.simulator.inject(Fault::Hang, Scope::Any, 1);
    assert_unavailable(leader.highest_term().await);
    // The next command uses a new connection, and so does the one after it.
    let connections = lab.simulator.connections_seen();
    leader.highest_term().await.unwrap();
    leader.highest_term().await.unwrap();
    assert_eq!(lab.simulator.connections_seen(), connections + 1);
    lab.simulator.inject(Fault::Hang, adds(), 100);
    assert_unavailable(leader.create(&spec("pvc-1", GIB)).await);
    // Each attempt that hangs ends its connection, and few attempts fit into the operation's time.
    assert!(lab.simulator.connections_seen() <= connections + 4, "{}", lab.simulator.connections_seen());
}

/// A Secret's files are replaced in place.
#[tokio::test]
async fn changed_keys_are_used_by_the_next_connection() {
    let lab = lab().await;
    let (user, host) = (lab.directory().join("user"), lab.directory().join("host"));
    let other = generate_client_key(&user).unwrap();
    std::fs::write(&host, other).unwrap();
    let config = ApplianceConfig {
        private_key_file: user.clone(),
        host_keys: vec![],
        host_key_file: Some(host.clone()),
        ..lab.config()
    };
    let backend = RouterOs::new(config).unwrap();
    let reason = assert_unavailable(backend.highest_term().await);
    assert!(reason.contains("read for the next connection"), "{reason}");
    std::fs::write(&host, lab.simulator.host_public_key()).unwrap();
    assert!(assert_unavailable(backend.highest_term().await).contains("rejected the SSH key"));
    std::fs::copy(lab.directory().join("key"), &user).unwrap();
    backend.highest_term().await.unwrap();
    // Invalid keys are ignored.
    std::fs::write(&user, "half a k").unwrap();
    lab.simulator.restart();
    assert_eq!(backend.list().await, Ok(vec![]));
}

#[tokio::test]
async fn an_unreachable_appliance_is_unavailable() {
    let lab = lab().await;
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let config = ApplianceConfig { port: free, read_timeout_ms: 1_000, ..lab.config() };
    let backend = RouterOs::new(config).unwrap();
    for _ in 0..3 {
        let reason = assert_unavailable(backend.highest_term().await);
        assert!(
            reason.contains("timed out while waiting for a connection") || reason.contains("refused"),
            "{reason}"
        );
        assert_unavailable(backend.presence(&volume("pvc-1"), &directory()).await);
        assert_unavailable(backend.begin_term(1).await);
    }
}

#[tokio::test]
async fn the_driver_reconnects_to_a_restarted_appliance() {
    let lab = lab().await;
    let leader = lab.leader(1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    lab.simulator.refuse_connections(true);
    lab.simulator.restart();
    assert_unavailable(leader.highest_term().await);
    lab.simulator.refuse_connections(false);
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
    lab.simulator.restart();
    leader.create(&spec("pvc-2", GIB)).await.unwrap();
}

#[tokio::test]
async fn a_wrong_host_key_is_rejected_with_both_fingerprints() {
    let lab = lab().await;
    let other = generate_client_key(&lab.directory().join("other")).unwrap();
    let backend = RouterOs::new(ApplianceConfig { host_keys: vec![other], ..lab.config() }).unwrap();
    let reason = assert_unavailable(backend.highest_term().await);
    assert_eq!(reason.matches("SHA256:").count(), 2, "{reason}");
    assert_eq!(lab.simulator.commands_seen(), 0);
}

/// Appliances are delivered with an RSA host key. The line is as `ssh-keyscan` prints it.
#[tokio::test]
async fn an_rsa_host_key_is_verified() {
    let kept = tempfile::tempdir().unwrap();
    let host_key = kept.path().join("host");
    let pair = RsaKeypair::random(&mut safe_rng(), 2_048).unwrap();
    PrivateKey::from(pair).write_openssh_file(&host_key, LineEnding::LF).unwrap();
    let lab =
        Lab::start(SimulatorConfig { host_key_file: Some(host_key), ..SimulatorConfig::default() }).await;
    let host_public_key = lab.simulator.host_public_key();
    assert!(host_public_key.starts_with("ssh-rsa "), "{host_public_key}");
    let host_keys = vec![format!("# {host_public_key}\r\n10.0.0.2 {host_public_key}\r\n")];
    RouterOs::new(ApplianceConfig { host_keys, ..lab.config() }).unwrap().highest_term().await.unwrap();

    // An RSA key is rejected as the driver's private key.
    let private_key_file = kept.path().join("host");
    let Err(errors) = RouterOs::new(ApplianceConfig { private_key_file, ..lab.config() }) else {
        panic!("accepted")
    };
    assert!(errors.to_string().contains("ssh-keygen -t ed25519"), "{errors}");
}

#[tokio::test]
async fn an_unknown_client_key_is_rejected() {
    let lab = lab().await;
    let path = lab.directory().join("other");
    generate_client_key(&path).unwrap();
    let backend = RouterOs::new(ApplianceConfig { private_key_file: path, ..lab.config() }).unwrap();
    let reason = assert_unavailable(backend.highest_term().await);
    assert!(reason.contains("rejected the SSH key"), "{reason}");
    assert_eq!(lab.simulator.commands_seen(), 0);
}

#[tokio::test]
async fn all_mistakes_in_the_config_are_reported_together() {
    let lab = lab().await;
    let config = ApplianceConfig {
        private_key_file: "/nonexistent/key".into(),
        host_keys: vec!["no key".to_owned()],
        fence_name: "a\"b".to_owned(),
        user: String::new(),
        port: 0,
        max_sessions: 0,
        read_timeout_ms: 0,
        ..lab.config()
    };
    let Err(errors) = RouterOs::new(config) else { panic!("accepted") };
    assert_eq!(errors.0.len(), 7, "{errors}");
    let Err(errors) = RouterOs::new(ApplianceConfig { host_keys: vec![], ..lab.config() }) else {
        panic!("accepted")
    };
    assert!(errors.to_string().contains("host key is required"), "{errors}");
}

#[tokio::test]
async fn max_sessions_limits_concurrent_commands() {
    let lab = lab().await;
    let config = ApplianceConfig { max_sessions: 2, read_timeout_ms: SHORT_TIMEOUT_MS, ..lab.config() };
    let backend = RouterOs::new(config).unwrap();
    backend.highest_term().await.unwrap();
    lab.simulator.inject(Fault::Hang, Scope::Any, 2);
    let (a, b, c, d) = tokio::join!(
        backend.highest_term(),
        backend.highest_term(),
        backend.highest_term(),
        backend.highest_term()
    );
    // Two commands hang until their deadline and keep the sessions busy; the others time out while waiting.
    [a, b, c, d].into_iter().for_each(|outcome| drop(assert_unavailable(outcome)));
    assert_eq!(lab.simulator.commands_seen(), 3);
}
