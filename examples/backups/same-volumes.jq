# Turns the PersistentVolumes and claims in a backup of Velero into objects for a new cluster, which keep their volumes on the
# server. Those of other drivers are left out.
select(
  .spec.csi.driver == "rds.csi.srvlab.io"
  or .metadata.annotations["volume.kubernetes.io/storage-provisioner"] == "rds.csi.srvlab.io"
)
| del(
    .status,
    (.metadata | .uid, .resourceVersion, .finalizers, .ownerReferences, .managedFields),
    .metadata.annotations["pv.kubernetes.io/bind-completed"],
    (.spec.claimRef | .uid, .resourceVersion)
  )
