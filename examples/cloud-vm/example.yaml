# A VM that boots Debian's cloud image, and can migrate live. It needs KubeVirt and CDI: docs/install.md.
apiVersion: kubevirt.io/v1
kind: VirtualMachine
metadata: {name: cloud}
spec:
  runStrategy: Always
  # CDI imports the image into this DataVolume, which is deleted with the VM.
  dataVolumeTemplates:
    - metadata: {name: cloud}
      spec:
        source:
          registry: {url: "docker://quay.io/containerdisks/debian:13"}
        storage:
          storageClassName: rds-vm
          # Live migration needs both. They are also the defaults of the class's StorageProfile.
          accessModes: [ReadWriteMany]
          volumeMode: Block
          resources: {requests: {storage: 10Gi}}
  template:
    spec:
      evictionStrategy: LiveMigrate
      domain:
        memory: {guest: 1Gi}
        devices:
          disks:
            - {name: system, disk: {bus: virtio}}
            - {name: cloud-init, disk: {bus: virtio}}
          # KubeVirt does not migrate a VM that is bridged to the pod network.
          interfaces: [{name: default, masquerade: {}}]
      networks: [{name: default, pod: {}}]
      volumes:
        - {name: system, dataVolume: {name: cloud}}
        - name: cloud-init
          cloudInitNoCloud:
            # For `virtctl console cloud`: the user debian has to change this password at the first login. SSH does not accept it.
            userData: |
              #cloud-config
              password: change-me
              chpasswd: {expire: true}
              ssh_pwauth: false
