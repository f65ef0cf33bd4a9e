apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: example-block}
spec:
  storageClassName: rds-vm
  accessModes: [ReadWriteOnce]
  # The driver never formats a block volume.
  volumeMode: Block
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: example-block}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: example
      image: busybox:1.37
      command: [sleep, infinity]
      volumeDevices: [{name: disk, devicePath: /dev/xvda}]
  volumes:
    - {name: disk, persistentVolumeClaim: {claimName: example-block}}
