# Values for NixOS. Not tested on NixOS: only rendered.
# Diskless nodes need a local disk for raftData.directory all the same: a ledger must not depend on the storage server.
# The driver's rule for udev cannot hide kubelet's loop devices here. Give LVM a filter, or set services.lvm.enable = false.
node:
  # The default. NixOS has no /lib/modules, so the plugin asks the node's own modprobe.
  modprobe: true
