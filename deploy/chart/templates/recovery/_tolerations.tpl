{{/* The taint of a recovered node goes only with that node's plugin and a quorum, which may need that node's replica. */}}
{{- define "rds-csi.recoveryTolerations" -}}
{{- if (.Values.recovery).enabled -}}
[{key: {{ include "rds-csi.driver" . }}/recovering, operator: Exists, effect: NoSchedule}]
{{- else -}}
[]
{{- end -}}
{{- end -}}
