# A restored snapshot, a clone, and a pod that uses both.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: restored}
spec:
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}
  storageClassName: rds-ext4
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: clone}
spec:
  dataSource: {kind: PersistentVolumeClaim, name: data}
  storageClassName: rds-ext4
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: copies}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: copies
      image: busybox:1.37
      command: [sleep, infinity]
      volumeMounts: [{name: restored, mountPath: /restored}, {name: clone, mountPath: /clone}]
  volumes:
    - {name: restored, persistentVolumeClaim: {claimName: restored}}
    - {name: clone, persistentVolumeClaim: {claimName: clone}}
