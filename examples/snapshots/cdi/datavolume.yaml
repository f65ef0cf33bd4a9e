# Access mode and volume mode come from the class's StorageProfile.
apiVersion: cdi.kubevirt.io/v1beta1
kind: DataVolume
metadata: {name: from-golden}
spec:
  source:
    pvc: {namespace: default, name: golden}
  storage:
    storageClassName: rds-vm
    resources: {requests: {storage: 10Gi}}
