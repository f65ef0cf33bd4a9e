# Values for Talos. Not tested on Talos: only rendered.
# Talos refuses privileged pods by default. Run this before the installation:
#   kubectl create namespace rds-csi
#   kubectl label namespace rds-csi pod-security.kubernetes.io/enforce=privileged
# For CDI: set containerd's device_ownership_from_security_context in /etc/cri/conf.d/20-customization.part, with machine.files.
node:
  # No container may load modules, so the init container would never start. Load those of node.modules that the kernel lacks with
  # machine.kernel.modules.
  modprobe: false
