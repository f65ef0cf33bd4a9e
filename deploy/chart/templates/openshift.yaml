{{- if .Values.openshift }}
{{- /* The default constraints refuse a fixed user ID, and privileged pods. */}}
{{- $name := include "rds-csi.name" . }}
{{- $confined := list (include "rds-csi.controller" .) }}
{{- if not .Values.certificates.certManager }}{{ $confined = append $confined (print $name "-certificates") }}{{ end }}
{{- if include "rds-csi.appliesProfiles" . }}{{ $confined = append $confined (print $name "-profiles") }}{{ end }}
{{- if include "rds-csi.schedules" . | fromJson }}{{ $confined = append $confined (print $name "-schedules") }}{{ end }}
{{- if include "rds-csi.guardsUninstall" . }}{{ $confined = append $confined (print $name "-uninstall") }}{{ end }}
{{- $users := dict "nonroot-v2" $confined }}
{{- if eq (include "rds-csi.hasNodes" .) "true" }}{{ $_ := set $users "privileged" (list (include "rds-csi.node" .)) }}{{ end }}
{{- range $constraints, $accounts := $users }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-scc-{{ $constraints }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
rules:
  - apiGroups: [security.openshift.io]
    resources: [securitycontextconstraints]
    resourceNames: [{{ $constraints }}]
    verbs: [use]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-scc-{{ $constraints }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-scc-{{ $constraints }}}
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ $.Release.Namespace }}}
  {{- end }}
{{- end }}
{{- end }}
