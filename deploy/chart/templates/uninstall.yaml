{{- if include "rds-csi.guardsUninstall" . }}
{{- $name := printf "%s-uninstall" (include "rds-csi.name" .) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
# Helm's error has only the Job's name. Its log names the volumes.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "rds-csi.name" . }}-has-no-volumes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  {{- include "rds-csi.jobPod" (dict "root" . "component" "uninstall") | nindent 2 }}
        - name: guard
          image: {{ include "rds-csi.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [guard-uninstall, "--resume=helm rollback {{ .Release.Name }} {{ .Release.Revision }} --namespace {{ .Release.Namespace }}"]
          securityContext:
            {{- include "rds-csi.confined" . | nindent 12 }}
          resources:
            {{- toYaml .Values.certificates.resources | nindent 12 }}
{{- end }}
