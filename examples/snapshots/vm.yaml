# A stopped VM with an empty disk.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: golden}
spec:
  storageClassName: rds-vm
  accessModes: [ReadWriteMany]
  volumeMode: Block
  resources: {requests: {storage: 1Gi}}
---
apiVersion: kubevirt.io/v1
kind: VirtualMachine
metadata: {name: golden}
spec:
  runStrategy: Halted
  template:
    spec:
      domain:
        memory: {guest: 1Gi}
        devices:
          disks: [{name: system, disk: {bus: virtio}}]
      volumes:
        - {name: system, persistentVolumeClaim: {claimName: golden}}
