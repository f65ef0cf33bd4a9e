# The chart's values for a MikroTik ROSE Data Server: docs/install.md.
appliance:
  managementIP: 10.0.0.2
  storageIP: 10.0.1.2
  # Classes may use no other address: every node would connect to it and mount its volumes.
  allowedStorageIPs: [10.0.1.2]
  basePath: /storage-pool/kubernetes
image:
  repository: REGISTRY/rds-csi
raftData:
  storageClassName: local-raft
hotplug:
  # Where KubeVirt runs: openshift-cnv on OpenShift, harvester-system on Harvester.
  kubevirtNamespace: kubevirt
