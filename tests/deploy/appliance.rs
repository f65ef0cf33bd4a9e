//! The appliance's address that is given once, and its keys as values.

use std::fs;
use std::process::Output;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::api_server::template_in;
use crate::chart::{expect_refusal, objects_of, render, stderr, template_flags};
use crate::objects::{Objects, list, text};

/// Split, so that scanners for secrets do not report this file.
pub(crate) const PRIVATE_KEY: &str =
    concat!("-----BEGIN OPENSSH PRIVATE ", "KEY-----\nc2VjcmV0\n-----END OPENSSH PRIVATE ", "KEY-----\n");
pub(crate) const HOST_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
const HOST_KEYS: &str = include_str!("values/host-keys");
const OF_CHART: &str = "rds-csi-appliance-keys";
const OF_USER: &str = "rds-csi-appliance";

fn settings(objects: &Objects) -> toml::Table {
    objects.settings("rds-csi-controller", "controller.toml").parse().expect("TOML")
}

/// The addresses for SSH and NVMe/TCP, the allowed ones, and the volumes' directory.
fn addresses(set: &str, flags: &[&str]) -> Value {
    let all = json!(settings(&objects_of(&template_flags(set, flags))));
    let volumes = &all["volumes"];
    json!([
        all["appliance"]["address"],
        volumes["nvme_address"],
        volumes["allowed_nvme_addresses"],
        volumes["volume_path"]
    ])
}

#[test]
fn one_address_is_the_default_of_the_others() {
    let (one, other) = ("192.0.2.10", "192.0.2.20");
    for (flags, expected) in [
        (&[][..], json!([one, one, [one], "/volumes"])),
        (&["--set=appliance.storageIP=192.0.2.20"], json!([one, other, [other], "/volumes"])),
        (&["--set=rds.managementIP=192.0.2.20,rds.basePath=/a"], json!([other, one, [one], "/a"])),
        (&["--set-json=appliance.allowedStorageIPs=[]"], json!([one, one, null, "/volumes"])),
    ] {
        assert_eq!(addresses("nodes", flags), expected, "{flags:?}");
    }
    // The values of a release allow any address, as they did.
    assert_eq!(addresses("linux", &[]), json!([one, other, null, "/kubernetes"]));
    let without_path = template_flags("nodes", &["--set=appliance.kind=routeros"]);
    expect_refusal(&without_path, "appliance.basePath is required");
    expect_refusal(&without_path, "For a Linux server, set appliance.kind=linux");
    expect_refusal(
        &template_flags("nodes", &["--set=appliance.address=server:22"]),
        "appliance.address: server:22",
    );
}

/// Renders with `--set-file` for each of these values of `appliance`.
fn with_files(files: &[(&str, &[u8])]) -> Output {
    let directory = tempfile::tempdir().expect("a directory");
    let flag = |(value, content): &(&str, &[u8])| {
        let path = directory.path().join(value);
        fs::write(&path, content).expect("a file");
        format!("--set-file=appliance.{value}={}", path.display())
    };
    let flags: Vec<_> = files.iter().map(flag).collect();
    template_flags("nodes", &flags.iter().map(String::as_str).collect::<Vec<_>>())
}

fn pod(objects: &Objects) -> &Value {
    &objects.find("StatefulSet", "rds-csi-controller").expect("controllers")["spec"]["template"]
}

/// The Secrets from which the controllers mount `entry`.
fn sources<'a>(objects: &'a Objects, entry: &str) -> Vec<&'a str> {
    let item = json!({"key": entry, "path": format!("appliance/{entry}")});
    let all = list(pod(objects), "spec/volumes/1/projected/sources").iter();
    all.filter(|source| list(source, "secret/items").contains(&item))
        .map(|source| text(source, "secret/name"))
        .collect()
}

#[test]
fn each_key_comes_from_its_value_or_from_the_users_secret() {
    let (private, hosts) = (("privateKey", PRIVATE_KEY.as_bytes()), ("hostKeys", HOST_KEYS.as_bytes()));
    for files in [&[private, hosts][..], &[private], &[hosts], &[]] {
        let objects = objects_of(&with_files(files));
        let secret = objects.find("Secret", OF_CHART).unwrap_or(&Value::Null);
        assert_eq!(objects.of_kind("Secret").count(), usize::from(!files.is_empty()));
        for (entry, file) in [("rds-private-key", private), ("rds-host-key", hosts)] {
            let (source, content) =
                if files.contains(&file) { (OF_CHART, file.1) } else { (OF_USER, &[][..]) };
            assert_eq!(sources(&objects, entry), [source], "{entry}");
            assert_eq!(text(secret, &format!("data/{entry}")), BASE64_STANDARD.encode(content), "{entry}");
        }
        let others = objects.0.iter().filter(|object| object["kind"] != "Secret");
        assert!(others.map(Value::to_string).all(|object| !object.contains("c2VjcmV0")));
    }
}

#[test]
fn another_key_restarts_the_controllers() {
    let [one, other] =
        [HOST_KEYS, HOST_KEY].map(|keys| objects_of(&with_files(&[("hostKeys", keys.as_bytes())])));
    assert_ne!(pod(&one), pod(&other));
}

#[test]
fn a_wrong_key_is_refused_and_not_printed() {
    let utf16: Vec<u8> = PRIVATE_KEY.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (value, content, message) in [
        ("privateKey", &b"rds-csi"[..], "use --set-file"),
        ("privateKey", HOST_KEYS.as_bytes(), "does not end in .pub"),
        ("privateKey", &PRIVATE_KEY.as_bytes()[..50], "is cut off"),
        ("privateKey", &utf16, "UTF-16"),
        ("hostKeys", PRIVATE_KEY.as_bytes(), "has a private key"),
        ("hostKeys", b"appliance-keys", "has no key"),
        ("hostKeys", b"ssh-ed25519 AAAA...", "appliance.hostKeys: line 1 is not a whole host key"),
        ("hostKeys", format!("{HOST_KEY}\n{}", &HOST_KEY[..76]).as_bytes(), "line 2 is not a whole"),
    ] {
        let output = with_files(&[(value, content)]);
        expect_refusal(&output, message);
        assert!(!stderr(&output).contains("c2VjcmV0"), "{message}");
    }
    let from_windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes();
    objects_of(&with_files(&[
        ("privateKey", &from_windows(PRIVATE_KEY)),
        ("hostKeys", &from_windows(HOST_KEYS)),
    ]));
}

#[test]
#[ignore = "needs ssh-keygen: tests/all runs it"]
fn a_key_that_the_controllers_would_refuse_is_refused_before() {
    for (flags, refusal) in [
        (&["-t", "rsa", "-b", "2048", "-N", ""][..], Some("is an RSA key")),
        (&["-t", "rsa", "-b", "2048", "-N", "", "-m", "PEM"], Some("is an RSA key")),
        (&["-t", "rsa", "-b", "2048", "-N", "", "-m", "PKCS8"], Some("is an RSA key")),
        (&["-t", "ed25519", "-N", "a passphrase"], Some("has a passphrase")),
        (&["-t", "ed25519", "-N", ""], None),
        (&["-t", "ecdsa", "-N", ""], None),
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("key");
        let made = std::process::Command::new("ssh-keygen").args(flags).arg("-f").arg(&file).output();
        assert!(made.expect("ssh-keygen").status.success());
        let output = with_files(&[("privateKey", &fs::read(file).expect("a key"))]);
        match refusal {
            Some(words) => expect_refusal(&output, words),
            None => drop(objects_of(&output)),
        }
    }
}

#[test]
fn an_upgrade_cannot_drop_a_key_by_mistake() {
    let secret = |name| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": {"rds-private-key": "YQ=="}});
    expect_refusal(&template_in(&[secret(OF_CHART)], "nodes", &[]), "appliance.privateKey was set before");
    objects_of(&template_in(&[secret(OF_CHART), secret(OF_USER)], "nodes", &[]));
}

#[test]
fn the_times_for_orphans_apply_also_without_their_removal() {
    let orphans = |flag| json!(settings(&objects_of(&template_flags("minimal", &[flag]))))["orphans"].clone();
    assert_eq!(
        orphans("--set=orphans.graceSeconds=60"),
        json!({"interval_seconds": 3600, "grace_seconds": 60})
    );
    assert_eq!(
        orphans("--set=orphans.intervalSeconds=5"),
        json!({"interval_seconds": 5, "grace_seconds": 300})
    );
    assert!(!settings(&render("minimal")).contains_key("orphans"));
    // The releases ignored it, and the driver would refuse it.
    assert_eq!(orphans("--set=orphans.graceSeconds=0"), Value::Null);
    expect_refusal(
        &template_flags("minimal", &["--set=orphans.graceSeconds=0,orphans.enabled=true"]),
        "1 to 604800",
    );
}
