{{- if and (include "rds-csi.hasSnapshots" .) (eq (include "rds-csi.hasNodes" .) "true") }}
{{- range $group, $kind := dict "snapshot" "VolumeSnapshotClass" "groupsnapshot" "VolumeGroupSnapshotClass" }}
{{- if or (eq $group "snapshot") (include "rds-csi.hasGroupClass" $) }}
---
apiVersion: {{ $group }}.storage.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $.Values.snapshots.className }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
  {{- if $.Values.snapshots.isDefault }}
  annotations:
    {{ $group }}.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: {{ include "rds-csi.driver" $ }}
deletionPolicy: {{ $.Values.snapshots.deletionPolicy }}
{{- end }}
{{- end }}
{{- end }}
