# The chart's values for a Linux server, if you write them by hand: docs/install.md. The keys are given with --set-file, or are in
# a Secret of your own.
appliance:
  kind: linux
  address: 10.0.0.2
image:
  # Not needed with the archive that deploy/build writes.
  repository: REGISTRY/rds-csi
raftData:
  nodes: [node-a, node-b, node-c]
hotplug:
  # Where KubeVirt runs: openshift-cnv on OpenShift, harvester-system on Harvester.
  kubevirtNamespace: kubevirt
