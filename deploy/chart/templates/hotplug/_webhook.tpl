{{- define "rds-csi.webhookMetadata" -}}
labels:
  {{- include "rds-csi.labels" . | nindent 2 }}
{{- if .Values.certificates.certManager }}
annotations:
  cert-manager.io/inject-ca-from: {{ .Release.Namespace }}/{{ include "rds-csi.controllerSecret" . }}
{{- end }}
{{- end }}

{{/* Fields of all webhooks. Without cert-manager, the Job for certificates sets clientConfig.caBundle. */}}
{{- define "rds-csi.webhookTarget" -}}
admissionReviewVersions: [v1]
failurePolicy: Ignore
timeoutSeconds: 2
matchPolicy: Equivalent
clientConfig:
  service: {name: {{ include "rds-csi.webhook" .root }}, namespace: {{ .root.Release.Namespace }}, path: {{ .path }}, port: 443}
{{- if hasPrefix "/hotplug/" .path }}
objectSelector:
  matchLabels:
    kubevirt.io: hotplug-disk
{{- end }}
namespaceSelector:
  matchExpressions:
    - key: kubernetes.io/metadata.name
      operator: NotIn
      values: {{ concat (list "kube-system" .root.Release.Namespace) .root.Values.hotplug.excludedNamespaces | uniq | toJson }}
{{- end }}
