# A Linux server with a schedule.
appliance:
  kind: linux
  address: 192.0.2.10
image:
  repository: registry.example/rds-csi
raftData:
  storageClassName: local-raft
snapshots:
  enabled: true
schedules:
  shop: {namespaces: [shop], labels: {backup: "yes"}, hourly: 24, daily: 7}
