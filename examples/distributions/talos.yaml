# Values for Talos. Not tested on Talos: only rendered.
# Talos refuses privileged pods by default. Run this before the installation:
#   kubectl create namespace rds-csi
#   kubectl label namespace rds-csi pod-security.kubernetes.io/enforce=privileged
# For CDI: set containerd's device_ownership_from_security_context in /etc/cri/conf.d/20-customization.part, with machine.files.
# Its kernel cannot authenticate to the server: give `setup` the flag --allow-nodes-without-authentication.
# Talos activates the LVM of a guest's disk, which keeps that volume attached: see docs/nodes.md.
node:
  # No container may load modules. Load those of node.modules that the kernel lacks with machine.kernel.modules.
  modprobe: false
  # From Talos 1.14 on, kubelet has a PID namespace of its own.
  nestedPidNamespace: true
