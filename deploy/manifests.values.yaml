# Values for deploy/manifests. The addresses are placeholders: deploy/README.md says how to render your own manifests.
appliance:
  managementIP: 192.0.2.10
  storageIP: 192.0.2.20
  basePath: /storage-pool/kubernetes
image:
  repository: registry.example/rds-csi
raftData:
  storageClassName: local-raft
