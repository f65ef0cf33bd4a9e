apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: example-vm}
spec:
  storageClassName: rds-vm
  # Live migration needs both. A second node gets the volume only while the VM migrates to it.
  accessModes: [ReadWriteMany]
  volumeMode: Block
  resources: {requests: {storage: 10Gi}}
---
apiVersion: kubevirt.io/v1
kind: VirtualMachine
metadata: {name: example}
spec:
  runStrategy: Halted
  template:
    spec:
      evictionStrategy: LiveMigrate
      domain:
        memory: {guest: 1Gi}
        devices:
          disks: [{name: system, disk: {bus: virtio}}]
          # KubeVirt does not migrate a VM that is bridged to the pod network.
          interfaces: [{name: default, masquerade: {}}]
      networks: [{name: default, pod: {}}]
      volumes:
        - {name: system, persistentVolumeClaim: {claimName: example-vm}}
