# Values for k0s. Not tested on k0s: only rendered.
# For CDI: set containerd's device_ownership_from_security_context in a file in /etc/k0s/containerd.d on each worker.
node:
  kubeletDirectory: /var/lib/k0s/kubelet
