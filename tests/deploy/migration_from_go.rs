//! Tests what the chart renders in each step of docs/move-from-go-driver.md.

use serde_json::Value;

use crate::chart::render_values;
use crate::objects::{Objects, list, text};
use crate::pages::{Page, example_values, sets, uses_chart};

const CONTROLLERS: &str = "rds-csi-controller";
const NODES: &str = "rds-csi-node";
/// Cluster-scoped objects of the Go driver's chart and manifests.
const GO_DRIVER_OBJECTS: [(&str, &str); 6] = [
    ("ClusterRole", "rds-csi-controller-role"),
    ("ClusterRole", "rds-csi-node-role"),
    ("ClusterRoleBinding", "rds-csi-controller-binding"),
    ("ClusterRoleBinding", "rds-csi-node-binding"),
    ("CSIDriver", "rds.csi.srvlab.io"),
    ("StorageClass", "rds-nvme"),
];

/// The objects that each Helm command of the page renders, with the page's StorageClass.
fn steps() -> Vec<Objects> {
    let page = Page::read("docs/move-from-go-driver.md");
    let class = page.yaml.iter().find(|yaml| yaml.starts_with("storageClasses:")).expect("a class");
    let values = format!("{}\n{class}", example_values());
    let commands = page.commands.iter().filter(|command| uses_chart(command));
    let render = |command: &String| {
        assert!(command.contains("--namespace rds-csi-system"), "{command}");
        render_values(&values, &sets(command))
    };
    commands.map(render).collect()
}

fn containers(objects: &Objects, kind: &str, name: &str) -> Vec<String> {
    let pods = objects.find(kind, name).map(|found| list(found, "spec/template/spec/containers").to_vec());
    pods.into_iter().flatten().map(|container| text(&container, "name").to_owned()).collect()
}

fn pod_template<'a>(objects: &'a Objects, kind: &str, name: &str) -> &'a Value {
    &objects.find(kind, name).unwrap_or_else(|| panic!("no {kind} {name}"))["spec"]["template"]
}

#[test]
fn controllers_are_installed_first_then_nodes_then_sidecars() {
    let steps = steps();
    let [prepared, with_nodes, whole] = steps.as_slice() else { panic!("{} steps", steps.len()) };

    assert_eq!(containers(prepared, "StatefulSet", CONTROLLERS), ["controller", "liveness-probe"]);
    assert!(prepared.find("DaemonSet", NODES).is_none(), "the Go driver's plugins still run");
    for (kind, name) in GO_DRIVER_OBJECTS {
        assert!(prepared.find(kind, name).is_none(), "{kind} {name} belongs to the Go driver");
    }

    assert!(with_nodes.find("DaemonSet", NODES).is_some());
    for (kind, name) in [("CSIDriver", "rds.csi.srvlab.io"), ("StorageClass", "rds-nvme")] {
        assert!(with_nodes.find(kind, name).is_some(), "{kind} {name} is missing");
    }
    let controllers = |objects| pod_template(objects, "StatefulSet", CONTROLLERS);
    assert_eq!(controllers(prepared), controllers(with_nodes), "controllers restart unnecessarily");

    let all = ["controller", "provisioner", "attacher", "resizer", "liveness-probe"];
    assert_eq!(containers(whole, "StatefulSet", CONTROLLERS), all);
    assert_eq!(
        pod_template(with_nodes, "DaemonSet", NODES),
        pod_template(whole, "DaemonSet", NODES),
        "plugins restart unnecessarily"
    );
}
