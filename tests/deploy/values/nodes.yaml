# A Linux server by one address, the ledgers on a list of nodes, and CDI.
appliance:
  kind: linux
  address: 192.0.2.10
image:
  repository: registry.example/rds-csi
raftData:
  nodes: [node-a, node-b, node-c]
storageProfiles:
  enabled: true
