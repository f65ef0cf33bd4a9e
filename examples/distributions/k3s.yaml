# Values for k3s. Not tested on k3s: only rendered.
# The chart's defaults fit. In place of raftData.nodes, raftData.storageClassName=local-path works too; that class deletes a ledger
# with its claim, and so with the namespace.
# For CDI: `nonroot-devices: true` in /etc/rancher/k3s/config.yaml on each node.
node:
  kubeletDirectory: /var/lib/kubelet
