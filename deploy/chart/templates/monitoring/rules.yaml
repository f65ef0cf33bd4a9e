{{- if .Values.monitoring.prometheusRule }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "rds-csi.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    - name: rds-csi
      rules:
        {{- range (.Files.Get "alerts.yaml" | fromYaml).alerts }}
        - alert: {{ .alert }}
          expr: {{ tpl .expr $ | quote }}
          for: {{ .for }}
          labels:
            severity: {{ .severity }}
          annotations:
            summary: {{ .summary | quote }}
            description: {{ .description | quote }}
            {{- if $.Values.monitoring.runbook }}
            runbook_url: {{ $.Values.monitoring.runbook }}#{{ .alert | lower }}
            {{- else }}
            runbook: Section {{ .alert }} of docs/troubleshooting.md in the source of rds-csi
            {{- end }}
        {{- end }}
{{- end }}
