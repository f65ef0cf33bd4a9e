//! The guards of `deploy/trial`, with the stand-ins of `trial.sh`.

use std::path::Path;

use crate::build::Work;
use crate::chart::stderr;
use crate::root;

fn check(stories: &[&str]) {
    for story in stories {
        let (script, trial) =
            (format!("{}\nset -x\n{story}", include_str!("trial.sh")), root().join("deploy/trial"));
        let output = Work::new().run(Path::new("bash"), &["-ec", &script, &trial.to_string_lossy()]);
        assert!(output.status.success(), "{story}\n{}", stderr(&output));
    }
}

#[test]
fn a_trial_takes_nothing_over() {
    check(&[
        "mkdir root/etc/rds-csi; refuses 'not a storage server' up",
        "echo UUID=1 $PWD/root/srv/rds-csi-trial xfs >root/etc/fstab; refuses fstab up",
        "echo $driver >api/csidriver; refuses 'only one installation' up",
        "echo $driver pvc-1 Bound a/b >api/pv; refuses 'only one installation' up",
        "SIGNATURE=xfs refuses '--disk: spare is not empty' up --disk=spare",
        "echo 5678 >root/etc/machine-id; refuses 'on the node itself' up",
        "echo 1234 clone 192.0.2.2 >>api/nodes; refuses 'exactly one node' up",
        "FAIL='helm list*' refuses KUBECONFIG up",
        "refuses --values up --values missing; refuses --disk up --disk; refuses --disk down --disk spare",
        "running; refuses 'a trial already' up",
    ]);
}

#[test]
fn the_removal_touches_only_the_trial() {
    check(&[
        "install -D /dev/null root/etc/rds-csi/pools/trial.toml; deploy/trial down; never 'kubectl|rds-csi'",
        "running; echo two >api/namespace; refuses 'another cluster' down",
        "running; FAIL='kubectl*' refuses --machine-only down",
        "running; echo CSIDriver rds-csi >api/csidriver; refuses 'are not the trial' down",
        "running; echo 192.0.2.1:4421,192.0.2.7:4420 /k >api/daemonset; refuses 'other pools' down",
        "running; echo $driver pvc-2 Bound team/example >>api/pv; refuses team/example down",
        "running; export LATE_VOLUME=\"$driver pvc-2 Bound team/late\"; fails deploy/trial down; never erase-disk
            unset LATE_VOLUME; rm api/csidriver; refuses 'first delete these claims' down
            echo $driver pvc-3 Released a/b >api/pv; refuses 'are not the trial' down
            echo $driver pvc-2 Released team/late >api/pv; deploy/trial down; is_bare; grep 'patch.*pvc-2' calls",
        "running; echo contents >api/crd; echo nightly >api/contents; refuses nightly down",
        "running; rm api/pv; echo other default/example >api/pvc; deploy/trial down; never 'delete.*example'",
        "running; echo data >api/pod; deploy/trial down; never 'delete pod'",
        "running; echo real >formatted; fails deploy/trial down; never 'storage-server uninstall'",
        "running; touch root/etc/rds-csi/pools/real.toml; deploy/trial down; ls root/etc/rds-csi/pools/real.toml",
        "running --disk spare; echo renamed >formatted; deploy/trial down; grep 'erase-disk renamed --with-data 1' calls",
        "running; FLAGS= deploy/trial down; is_bare; never with-data",
        "running; : >calls; deploy/trial down --machine-only; never 'kubectl|helm|nft'; is_bare",
    ]);
}

#[test]
fn nothing_is_left_wherever_a_command_has_failed() {
    check(&[
        "running; deploy/trial down; is_bare; grep 'delete pv .*pvc-1' calls; never foreign",
        "for call in 'systemctl*' 'ssh-keygen*' '* setup *' 'kubectl create*' 'helm install*' '*rollout*'; do
            FAIL=$call fails deploy/trial up; deploy/trial down; is_bare; done",
        "for call in 'kubectl get pv *' 'helm*' '*delete namespace*' '*erase-disk*' '*disable*' '*detach*'; do
            deploy/trial up; FAIL=$call fails deploy/trial down; deploy/trial down; is_bare; done",
        "running; rm formatted; printf 'UUID=1 %s xfs\n' /other $PWD/root/srv/rds-csi-trial >root/etc/fstab
            deploy/trial down; is_bare; never erase-disk; echo UUID=1 /other xfs | cmp - root/etc/fstab",
    ]);
}
