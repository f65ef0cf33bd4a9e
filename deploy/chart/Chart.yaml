apiVersion: v2
name: rds-csi
description: A CSI driver for NVMe/TCP volumes on a Linux server or a MikroTik ROSE Data Server, for KubeVirt VMs that migrate live
type: application
# Both are the version of the Cargo workspace. In its archive, deploy/build replaces them by that of the build.
version: 0.5.0
appVersion: 0.5.0
# Since 1.32, a pod's ServiceAccount token names its node, which the controllers check.
kubeVersion: ">=1.32.0-0"
keywords: [csi, storage, nvme, mikrotik, kubevirt]
