apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshot
metadata: {name: notes}
spec:
  source:
    selector: {matchLabels: {app: notes}}
