apiVersion: snapshot.kubevirt.io/v1beta1
kind: VirtualMachineRestore
metadata: {name: golden}
spec:
  target: {apiGroup: kubevirt.io, kind: VirtualMachine, name: golden}
  virtualMachineSnapshotName: golden
