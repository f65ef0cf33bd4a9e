{{- $hostnames := list }}
{{- range $index, $node := .Values.raftData.nodes }}
{{- $node = include "rds-csi.presentNode" (dict "root" $ "index" $index "node" $node) }}
{{- $replica := dict "root" $ "index" $index "node" $node }}
{{- $name := include "rds-csi.ledgerVolume" $replica }}
{{- $pod := printf "%s-%d" (include "rds-csi.controller" $) $index }}
{{- include "rds-csi.checkLedgerVolume" $replica }}
{{- /* A volume that exists keeps its node, so that an upgrade also works while that node is not in the cluster. */}}
{{- $hostname := "" }}
{{- with lookup "v1" "PersistentVolume" "" $name }}
{{- $directory := dir .spec.hostPath.path }}
{{- if ne $directory (clean (include "rds-csi.ledgerDirectory" $)) }}{{ fail (printf "raftData.directory: the ledgers are in %s, and Kubernetes cannot change that; keep this value, and mount another disk there as in docs/recover.md" $directory) }}{{ end }}
{{- $hostname = index .spec.nodeAffinity.required.nodeSelectorTerms 0 "matchExpressions" 0 "values" 0 }}
{{- else }}
{{- $hostname = include "rds-csi.hostnameOf" $replica }}
{{- end }}
{{- if has $hostname $hostnames }}{{ fail (printf "raftData.nodes: %s is listed twice; each replica needs a node of its own" $node) }}{{ end }}
{{- $hostnames = append $hostnames $hostname }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
    app.kubernetes.io/component: ledger
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
spec:
  storageClassName: {{ include "rds-csi.ledgerClass" $ }}
  capacity:
    storage: {{ $.Values.raftData.size | quote }}
  accessModes: [ReadWriteOnce]
  volumeMode: Filesystem
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: {{ $.Release.Namespace | quote }}, name: raft-{{ $pod }}}
  # Not `local`, whose directory has to exist.
  hostPath: {path: {{ include "rds-csi.ledgerDirectory" $ }}/{{ $pod }}, type: DirectoryOrCreate}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: kubernetes.io/hostname, operator: In, values: [{{ $hostname | quote }}]}
{{- end }}
