apiVersion: snapshot.kubevirt.io/v1beta1
kind: VirtualMachineSnapshot
metadata: {name: golden}
spec:
  source: {apiGroup: kubevirt.io, kind: VirtualMachine, name: golden}
