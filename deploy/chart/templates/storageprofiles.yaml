{{- if eq (include "rds-csi.hasNodes" .) "true" }}
# CDI creates an empty StorageProfile for each class itself, so Helm cannot own them. docs/install.md applies these over them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rds-csi.name" . }}-storage-profiles
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
data:
  profiles: |
    {{- range .Values.storageClasses }}
    ---
    apiVersion: cdi.kubevirt.io/v1beta1
    kind: StorageProfile
    metadata:
      name: {{ .name }}
    spec:
      cloneStrategy: {{ include "rds-csi.cloneStrategy" $ }}
      {{- if include "rds-csi.hasSnapshots" $ }}
      snapshotClass: {{ $.Values.snapshots.className }}
      {{- end }}
      claimPropertySets:
        - {accessModes: [ReadWriteMany], volumeMode: Block}
        - {accessModes: [ReadWriteOnce], volumeMode: Block}
        - {accessModes: [ReadWriteOnce], volumeMode: Filesystem}
    {{- end }}
{{- end }}
