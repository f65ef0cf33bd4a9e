# Describes the driver to Kubernetes' external storage suite: storage-suite.md. It is for a Linux server.
StorageClass:
  # Not rds-ext4: the suite sets the file system itself.
  FromExistingClassName: rds-vm
# Create it first: docs/io-limits.md.
VolumeAttributesClass:
  FromExistingClassName: rds-slow
# These two, and the capabilities for copies, do not apply to RouterOS.
SnapshotClass:
  FromExistingClassName: rds
GroupSnapshotClass:
  FromExistingClassName: rds
DriverInfo:
  Name: rds.csi.srvlab.io
  # Above the minimum of XFS: a restore cannot be smaller than its source.
  SupportedSizeRange: {Min: 1Gi}
  MaxFileSize: 104857600
  SupportedFsType: {"": {}, ext4: {}, xfs: {}}
  SupportedMountOption: {noatime: {}}
  # The keys of the chart's value `topology`.
  TopologyKeys: [topology.kubernetes.io/zone]
  Capabilities:
    persistence: true
    block: true
    fsGroup: true
    exec: true
    multipods: true
    readWriteOncePod: true
    multiplePVsSameID: true
    controllerExpansion: true
    nodeExpansion: true
    offlineExpansion: true
    onlineExpansion: true
    # Copies.
    snapshotDataSource: true
    pvcDataSource: true
    # Needs the chart's `snapshots.groups`.
    groupSnapshot: true
    # Needs the chart's `topology`.
    topology: true
    # Needs that too, and a class with `volumeBindingMode: WaitForFirstConsumer`.
    capacity: true
    # Creates as many volumes as a node may have: set the chart's `node.maxVolumes` to 20, or turn this off.
    volumeLimits: true
    # ReadWriteMany is only for a VM that migrates.
    RWX: false
  StressTestOptions: {NumPods: 6, NumRestarts: 3}
  VolumeSnapshotStressTestOptions: {NumPods: 4, NumSnapshots: 5}
  VolumeGroupSnapshotStressTestOptions: {NumPods: 3, NumSnapshots: 3}
