# The chart's values for a MikroTik ROSE Data Server: docs/routeros.md.
appliance:
  address: 10.0.0.2
  # Only if NVMe/TCP has another address than SSH.
  storageIP: 10.0.1.2
  basePath: /storage-pool/kubernetes
image:
  # Not needed with the archive that deploy/build writes.
  repository: REGISTRY/rds-csi
raftData:
  nodes: [node-a, node-b, node-c]
hotplug:
  # Where KubeVirt runs: openshift-cnv on OpenShift, harvester-system on Harvester.
  kubevirtNamespace: kubevirt
