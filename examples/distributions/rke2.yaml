# Values for RKE2. Not tested on RKE2: only rendered.
# With the CIS profile, privileged pods are refused. Then run this before the installation:
#   kubectl create namespace rds-csi
#   kubectl label namespace rds-csi pod-security.kubernetes.io/enforce=privileged
# For CDI: `nonroot-devices: true` in /etc/rancher/rke2/config.yaml on each node.
node:
  kubeletDirectory: /var/lib/kubelet
controller:
  tolerations:
    - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
    # The usual taint of RKE2's servers.
    - {key: CriticalAddonsOnly, operator: Exists, effect: NoExecute}
