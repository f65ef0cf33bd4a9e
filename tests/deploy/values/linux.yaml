# A Linux server, with snapshots and the recovery of dead nodes.
appliance:
  kind: linux
  managementIP: 192.0.2.10
  storageIP: 192.0.2.20
  basePath: /kubernetes
image:
  repository: registry.example/rds-csi
raftData:
  storageClassName: local-raft
snapshots:
  enabled: true
ledgerBackups:
  intervalSeconds: 600
  keep: 3
recovery:
  enabled: true
