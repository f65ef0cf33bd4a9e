{{- if and (include "rds-csi.hasSnapshots" .) (eq (include "rds-csi.hasNodes" .) "true") }}
{{- range $group, $kind := dict "snapshot" "VolumeSnapshotClass" "groupsnapshot" "VolumeGroupSnapshotClass" }}
{{- if or (eq $group "snapshot") (include "rds-csi.hasGroupClass" $) }}
---
apiVersion: {{ $group }}.storage.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $.Values.snapshots.className }}
  {{- $annotations := dict }}
  {{- if $.Values.snapshots.isDefault }}{{ $_ := set $annotations (print $group ".storage.kubernetes.io/is-default-class") "true" }}{{ end }}
  {{- include "rds-csi.classMetadata" (dict "root" $ "name" "snapshots.labels" "given" $.Values.snapshots "annotations" $annotations) | nindent 2 }}
driver: {{ include "rds-csi.driver" $ }}
deletionPolicy: {{ $.Values.snapshots.deletionPolicy }}
{{- if ($.Values.snapshots.backups).enabled }}
{{- $backups := $.Values.snapshots.backups }}
{{- $label := printf "velero.io/csi-%s-class" (lower (trimSuffix "Class" $kind)) }}
{{- if hasKey ($.Values.snapshots.labels | default dict) $label }}{{ fail (printf "snapshots.labels: remove %s; Velero takes one class, and snapshots.backups has that label" $label) }}{{ end }}
---
apiVersion: {{ $group }}.storage.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $backups.className }}
  {{- include "rds-csi.classMetadata" (dict "root" $ "name" "snapshots.backups" "given" (dict "labels" (dict $label "true")) "annotations" dict) | nindent 2 }}
driver: {{ include "rds-csi.driver" $ }}
deletionPolicy: Delete
parameters:
  reservedPercent: {{ $backups.reservedPercent | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
