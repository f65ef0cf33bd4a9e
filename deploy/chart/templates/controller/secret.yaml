{{- with (include "rds-csi.keySources" . | fromJson).given }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "rds-csi.keysSecret" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
type: Opaque
data:
  {{- $lines := list }}
  {{- range . }}{{ $lines = append $lines (print .entry ": " .data) }}{{ end }}
  {{- range uniq $lines }}
  {{ . }}
  {{- end }}
{{- end }}
