# Values for OpenShift. Not tested on OpenShift: only rendered.
# In place of raftData.nodes, set raftData.storageClassName to a class of local volumes, such as one of LVM Storage. Run this before
# the installation:
#   kubectl create namespace rds-csi
#   kubectl label namespace rds-csi pod-security.kubernetes.io/enforce=privileged
openshift: true
hotplug:
  kubevirtNamespace: openshift-cnv
