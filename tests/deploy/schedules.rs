//! The CronJobs of schedules, and the webhook for a VM's identity. `src/schedules` tests a run.

use crate::chart::{KUBERNETES, expect_refusal, helm, objects_of, render, template_flags};
use crate::objects::{Objects, list, text};

fn with(set: &str, schedule: &str) -> Objects {
    objects_of(&template_flags(
        set,
        &["--set=snapshots.enabled=true", &format!("--set-json=schedules.s={schedule}")],
    ))
}

fn arguments(objects: &Objects) -> String {
    let job = objects.find("CronJob", "rds-csi-schedule-s").expect("the CronJob");
    let arguments = list(job, "spec/jobTemplate/spec/template/spec/containers/0/args");
    Vec::from_iter(arguments.iter().filter_map(|argument| argument.as_str())).join(" ")
}

#[test]
fn a_schedule_runs_as_often_as_its_shortest_tier() {
    for (tiers, cron, period) in [
        (r#""hourly": 1, "weekly": 1, "at": "08:09""#, "9 * * * *", "3600"),
        (r#""daily": 1, "weekly": 1"#, "0 2 * * *", "86400"),
        (r#""weekly": 1, "at": "23:30", "weekday": "Friday""#, "30 23 * * fri", "604800"),
    ] {
        let objects = with("linux", &format!(r#"{{"namespaces": ["a"], {tiers}}}"#));
        let job = objects.find("CronJob", "rds-csi-schedule-s").expect("the CronJob");
        assert_eq!([text(job, "spec/schedule"), text(job, "spec/concurrencyPolicy")], [cron, "Forbid"]);
        assert_eq!(job["metadata"]["annotations"]["rds.csi.srvlab.io/schedule-period"], period);
        assert_eq!(job["metadata"]["labels"]["rds.csi.srvlab.io/schedule"], "s");
        let settings = objects.settings("rds-csi-controller", "controller.toml");
        assert!(settings.contains("schedules_namespace = \"rds-csi\""), "{settings}");
    }
}

#[test]
fn the_run_gets_the_values_and_the_pools_on_routeros() {
    let schedule =
        r#"{"namespaces": ["a", "b"], "labels": {"app.example/tier": "db"}, "daily": 1000, "weekly": 4}"#;
    assert_eq!(
        arguments(&with("linux", schedule)),
        "schedule --name=s --namespace=a --namespace=b --label=app.example/tier=db --daily=1000 --weekly=4 --at=02:00 \
         --weekday=sunday --snapshot-class=rds --time-limit=14400 --cron-job=rds-csi/rds-csi-schedule-s"
    );
    let mixed = arguments(&with("appliances", schedule));
    assert_eq!(mixed.matches("--routeros-pool=").count(), 1, "{mixed}");
}

#[test]
fn without_a_schedule_nothing_is_rendered() {
    let objects = objects_of(&template_flags("schedules", &["--set=schedules.shop=null,openshift=true"]));
    let all = format!("{:?}", objects.0);
    assert!(
        !all.contains("rds-csi-schedule")
            && !all.contains("schedules_namespace")
            && !all.contains("cronjobs")
    );
}

#[test]
fn a_run_can_change_only_snapshots_and_the_status_of_its_cron_job() {
    let objects = render("schedules");
    let roles = ["ClusterRole", "Role"].map(|kind| objects.find(kind, "rds-csi-schedules").expect("a role"));
    let writing =
        roles.iter().flat_map(|role| list(role, "rules")).filter(|rule| list(rule, "verbs") != ["list"]);
    let written = Vec::from_iter(writing.flat_map(|rule| list(rule, "resources")));
    assert_eq!(written, ["volumesnapshots", "virtualmachinesnapshots", "cronjobs/status"]);
    assert_eq!(list(roles[1], "rules/0/resourceNames"), ["rds-csi-schedule-shop"]);
}

#[test]
fn a_bad_schedule_is_refused_with_its_field() {
    for (flag, message) in [
        ("--set=schedules.shop.daily=0", "/schedules/shop/daily"),
        ("--set=schedules.shop.monthly=1", "monthly"),
        ("--set=schedules.shop.at=24:00", "/schedules/shop/at"),
        ("--set=schedules.shop.weekday=Sun", "/schedules/shop/weekday"),
        ("--set=schedules.shop.labels.backup=true", "/schedules/shop/labels/backup"),
        ("--set=schedules.shop.namespaces={Shop}", "/schedules/shop/namespaces/0"),
        ("--set=schedules.Night.daily=1", "schedules.Night: use a name of at most 20"),
        ("--set=schedules.s.namespaces={a}", "schedules.s: set how many snapshots to keep"),
        ("--set=schedules.s.daily=1", "schedules.s: select claims and VMs"),
        ("--set=snapshots.deletionPolicy=Retain", "schedules: expired snapshots would stay"),
        ("--set=snapshots.enabled=false", "schedules: snapshots are off"),
    ] {
        expect_refusal(&template_flags("schedules", &[flag]), message);
    }
}

#[test]
fn the_webhook_for_vms_is_called_before_kubevirts_and_only_with_a_linux_pool() {
    let values = "--values=tests/deploy/values/linux.yaml";
    let objects =
        objects_of(&helm(&["template", "volumes", "deploy/chart", "--kube-version", KUBERNETES, values]));
    let configuration = objects.of_kind("MutatingWebhookConfiguration").next().expect("a configuration");
    let name = text(configuration, "metadata/name");
    assert!(
        name < "virt-api-mutator" && format!("{:?}", objects.0).contains(&format!("--webhook={name}")),
        "{name}"
    );
    assert_eq!(text(configuration, "webhooks/1/clientConfig/service/path"), "/vm/create");
    assert!(!format!("{:?}", render("minimal").0).contains("/vm/create"));
}
