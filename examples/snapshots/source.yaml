# A pod with two volumes. Their label makes them a group.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, labels: {app: notes}}
spec:
  storageClassName: rds-ext4
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: journal, labels: {app: notes}}
spec:
  storageClassName: rds-ext4
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: notes}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: notes
      image: busybox:1.37
      command: [sleep, infinity]
      volumeMounts: [{name: data, mountPath: /data}, {name: journal, mountPath: /journal}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data}}
    - {name: journal, persistentVolumeClaim: {claimName: journal}}
