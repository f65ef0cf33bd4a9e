//! An appliance that is a mirrored pair of servers.

use serde_json::{Value, json};

use crate::chart::{expect_refusal, objects_of, render, template_flags};
use crate::objects::{list, text};
use crate::settings::controller_config;

const SET: &str = "pair";

/// The controllers' settings, which the driver has accepted.
fn settings(flag: &str) -> Value {
    let objects = objects_of(&template_flags(SET, &[flag]));
    let root = tempfile::tempdir().expect("a directory");
    controller_config(&objects, root.path(), "rds-csi-controller-0");
    let table: toml::Table = objects.settings("rds-csi-controller", "controller.toml").parse().expect("TOML");
    json!(table)
}

#[test]
fn the_driver_accepts_a_pair_in_each_form_of_the_settings() {
    let first = json!({"servers": ["192.0.2.11", "192.0.2.12"], "automatic_takeover": false});
    let all = settings("--set=appliances.fast.pair.automaticTakeover=true");
    assert_eq!(all["appliance"]["pair"], first);
    assert_eq!(
        all["appliances"]["fast"]["login"]["pair"],
        json!({"servers": ["192.0.2.31", "2001:db8::32"], "automatic_takeover": true})
    );
    assert_eq!(settings("--set=appliance.closed=true")["appliances"]["default"]["login"]["pair"], first);
}

#[test]
fn a_pair_can_be_removed_and_is_not_inherited() {
    assert_eq!(settings("--set=appliance.pair=null")["appliance"]["pair"], Value::Null);
    assert_eq!(
        settings("--set=appliances.fast.pair=null")["appliances"]["fast"]["login"]["pair"],
        Value::Null
    );
}

#[test]
fn the_controllers_may_reach_the_floating_address_and_both_servers() {
    let objects = render(SET);
    let policy = objects.find("NetworkPolicy", "rds-csi-controller").expect("a policy");
    let for_ssh = list(policy, "spec/egress").iter().filter(|rule| rule["ports"][0]["port"] == 22);
    assert_eq!(
        Vec::from_iter(for_ssh.map(|rule| text(rule, "to/0/ipBlock/cidr"))).join(" "),
        "192.0.2.10/32 192.0.2.11/32 192.0.2.12/32 192.0.2.30/32 192.0.2.31/32 2001:db8::32/128"
    );
}

#[test]
fn a_wrong_pair_is_refused_with_the_name_of_the_value() {
    for (values, message) in [
        ("appliance.kind=routeros,appliance.basePath=/a", "appliance.pair.servers: only Linux servers"),
        ("appliance.pair.servers={a}", "appliance.pair.servers: 1 given"),
        ("appliances.fast.pair.servers={a,b,c}", "appliances.fast.pair.servers: 3 given"),
        ("appliance.pair.servers={a,A}", "appliance.pair.servers: a is listed twice"),
        ("appliance.pair.servers={a:22,b}", "appliance.pair.servers: a:22 has a port"),
        ("appliance.address=192.0.2.11", "appliance.address: 192.0.2.11 is also in appliance.pair.servers"),
        ("appliance.managementIP=192.0.2.12", "appliance.managementIP: 192.0.2.12 is also in"),
        ("appliance.allowedStorageIPs={192.0.2.11}", "appliance.allowedStorageIPs: 192.0.2.11 is also in"),
        ("appliance.address=2001:db8::10", "has to be IPv4"),
        ("appliances.fast.pair.servers={a,192.0.2.12}", "192.0.2.12 with sshUser rds-csi is the same pool"),
        (
            "appliance.pair.servers=null,appliance.pair.automaticTakeover=true",
            "automaticTakeover: needs a pair",
        ),
        ("appliance.pair.automatic=true", "automatic"),
    ] {
        expect_refusal(&template_flags(SET, &["--set", values]), message);
    }
}
