# The chart's values for a Linux server: docs/install.md.
appliance:
  kind: linux
  managementIP: 10.0.0.2
  storageIP: 10.0.0.2
  # Classes may use no other address: every node would connect to it and mount its volumes.
  allowedStorageIPs: [10.0.0.2]
  # Inside the pool: the files are in /srv/rds-csi/volumes.
  basePath: /volumes
image:
  repository: REGISTRY/rds-csi
raftData:
  storageClassName: local-raft
hotplug:
  # Where KubeVirt runs: openshift-cnv on OpenShift, harvester-system on Harvester.
  kubevirtNamespace: kubevirt
