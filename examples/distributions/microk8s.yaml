# Values for MicroK8s. Not tested on MicroK8s: only rendered.
# For CDI: set device_ownership_from_security_context in /var/snap/microk8s/current/args/containerd-template.toml on each node.
node:
  kubeletDirectory: /var/snap/microk8s/common/var/lib/kubelet
networkPolicy:
  apiServerPorts: [443, 16443]
