# Only the required values, under the alias that the releases know.
rds:
  managementIP: 192.0.2.10
  storageIP: 192.0.2.20
  basePath: /storage-pool/kubernetes
image:
  repository: registry.example/rds-csi
raftData:
  storageClassName: local-raft
