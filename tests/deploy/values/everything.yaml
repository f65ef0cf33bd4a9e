# All optional features, with an image digest, a topology and a second StorageClass.
appliance:
  managementIP: 2001:db8::10
  storageIP: 2001:db8::20
  basePath: /storage-pool/kubernetes
  sshPort: 2222
  nqnPrefix: nqn.2000-02.com.mikrotik.second
  fenceName: second-fence
  allowedStorageIPs: ["2001:db8::20", "2001:db8::21"]
  restrictHosts: true
topology:
  topology.kubernetes.io/zone: a
image:
  repository: registry.example/rds-csi
  digest: sha256:0000000000000000000000000000000000000000000000000000000000000000
imagePullSecrets:
  - name: registry
controller:
  replicas: 5
  onePublishPerVm: true
  limits:
    unknownCallers: 20000
  nodeSelector:
    rds.csi.srvlab.io/ledger: "true"
raftData:
  storageClassName: local-raft
node:
  maxVolumes: 200
  nodeSelector:
    kubernetes.io/os: linux
certificates:
  operators: [ada]
  authorityNotBefore: "2026-12-01T12:00:00Z"
networkPolicy:
  gatewayFrom:
    - ipBlock: {cidr: 10.0.0.0/24}
  webhookFrom:
    - ipBlock: {cidr: 10.0.0.0/28}
orphans:
  enabled: true
  dryRun: false
  exclusiveVolumePaths: [/storage-pool/kubernetes]
hotplug:
  strict: true
  excludedNamespaces: [legacy]
storageClasses:
  - name: rds-xfs
    isDefault: true
    reclaimPolicy: Retain
    volumeBindingMode: WaitForFirstConsumer
    mountOptions: [noatime]
    parameters:
      fsType: xfs
      nrIoQueues: "4"
  - name: rds-vm
    parameters:
      migrationTimeoutSeconds: "900"
monitoring:
  serviceMonitor: true
  prometheusRule: true
  dashboards: true
  runbook: https://git.example/docs/troubleshooting.md
  labels:
    release: prometheus
