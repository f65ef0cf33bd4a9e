//! The overview that `rds-csi dev` prints after its start: processes, addresses and log files.

use super::cluster::Cluster;
use super::files;
use super::layout::{Appliance, Fabric, STORAGE_SERVER};
use super::samples::Samples;
use commands::table::Table;

const SAMPLE_COMMANDS: [&str; 5] = ["status", "volumes", "volume web --history", "nodes", "top --watch"];

pub(super) fn render(cluster: &mut Cluster, leader: Option<&str>, samples: Option<&Samples>) -> String {
    let mut table = Table::new(["ROLE", "NAME", "PID", "ADDRESS", "METRICS", "CSI SOCKET", "LOG"]);
    for [role, name, address, metrics, socket] in rows(cluster) {
        let pid = cluster.pid(&name).map(|pid| pid.to_string()).unwrap_or_default();
        let log = cluster.log_path(&name).display().to_string();
        table.row([role, name, pid, address, metrics, socket, log]);
    }
    let fabric = match cluster.layout().fabric {
        Fabric::Fake => "Nodes use the fake fabric: plain files represent devices and mounts.",
        Fabric::Loop => "Nodes use the loop fabric: loop devices on the simulated appliance's files.",
    };
    let appliance = match cluster.layout().appliance {
        Appliance::RouterOs => "The appliance is simulated. ".to_owned(),
        Appliance::Linux => format!(
            "The storage server has its volumes in {}, and its simulated NVMe target in {}.\n",
            cluster.layout().backing_directory().display(),
            cluster.state_directory(STORAGE_SERVER).display()
        ),
    };
    let story =
        samples.and_then(|it| it.story.as_ref()).map(|story| format!("{story}\n\n")).unwrap_or_default();
    let (samples, commands): (_, &[&str]) = if samples.is_some() {
        ("\nKubernetes with its claims and VMs is simulated, and their I/O is invented.", &SAMPLE_COMMANDS)
    } else {
        ("", &["status"])
    };
    let ctl = files::ctl_command(cluster.layout().directory());
    let commands: String = commands.iter().map(|command| format!("  {ctl} {command}\n")).collect();
    format!(
        "{}\n{appliance}{fabric}{samples}\n\n{story}{}\nTry, in another terminal:\n{commands}\nPress Ctrl-C to stop the cluster.\n",
        table.render(),
        pages(cluster, leader),
    )
}

/// The leader's page first, as it shows the most.
fn pages(cluster: &Cluster, leader: Option<&str>) -> String {
    let mut controllers = cluster.controllers();
    controllers.sort_by_key(|name| Some(name.as_str()) != leader);
    let line = |name: &String| Some(format!("  {}  {name}\n", cluster.page_url(name)?));
    format!("Open a status page in a browser:\n{}", String::from_iter(controllers.iter().filter_map(line)))
}

fn rows(cluster: &Cluster) -> Vec<[String; 5]> {
    let layout = cluster.layout();
    let socket = |name: &str| layout.csi_socket(name).display().to_string();
    let simulator = [
        "simulated pool".to_owned(),
        cluster.simulator().to_owned(),
        format!("ssh {}", layout.simulator_address()),
        String::new(),
        String::new(),
    ];
    let controllers = layout.controllers.iter().map(|controller| {
        [
            "controller".to_owned(),
            controller.name.clone(),
            format!("grpc {}", controller.address()),
            controller.metrics_address().to_string(),
            socket(&controller.name),
        ]
    });
    let nodes = layout.nodes.iter().map(|node| {
        [
            "node".to_owned(),
            node.name.clone(),
            String::new(),
            node.metrics_address().to_string(),
            socket(&node.name),
        ]
    });
    let simulator = (layout.appliance == Appliance::RouterOs).then_some(simulator);
    let services = cluster.services().into_iter();
    let services =
        services.map(|name| ["pool".to_owned(), name, String::new(), String::new(), String::new()]);
    simulator.into_iter().chain(services).chain(controllers).chain(nodes).collect()
}
