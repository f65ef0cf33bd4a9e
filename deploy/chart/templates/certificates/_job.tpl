{{- define "rds-csi.certificatesJob" -}}
{{ include "rds-csi.job" (dict "root" . "component" "certificates") }}
      - name: certificates
        image: {{ include "rds-csi.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        args:
          - certificates
          - --namespace={{ .Release.Namespace }}
          - --ca-secret={{ include "rds-csi.caSecret" . }}
          - --controller-secret={{ include "rds-csi.controllerSecret" . }}
          - --operator-secret={{ include "rds-csi.operatorSecret" . }}
          - --node-secret={{ include "rds-csi.nodeSecret" . }}
          {{- range .Values.certificates.operators }}
          - --operator={{ . }}={{ include "rds-csi.secretOfOperator" (list $ .) }}
          {{- end }}
          {{- with .Values.certificates.authorityNotBefore }}
          - --authority-not-before={{ . }}
          - --old-authority-hours={{ $.Values.certificates.oldAuthorityHours }}
          {{- end }}
          - --replicas={{ include "rds-csi.controller" . }}
          {{- range $name := include "rds-csi.dnsNames" . | fromJsonArray }}
          - --dns={{ $name }}
          {{- end }}
          {{- if .Values.hotplug.enabled }}
          - --webhook={{ include "rds-csi.webhookConfiguration" . }}
          {{- end }}
        securityContext:
          {{- include "rds-csi.confined" . | nindent 10 }}
        resources:
          {{- toYaml .Values.certificates.resources | nindent 10 }}
{{- end }}

{{/* DNS names in the replicas' certificate, beside `rds-csi`, which peers and nodes expect. */}}
{{- define "rds-csi.dnsNames" -}}
{{- $names := list (printf "%s.%s.svc" (include "rds-csi.controller" .) .Release.Namespace) -}}
{{- if .Values.hotplug.enabled -}}
{{- $names = append $names (printf "%s.%s.svc" (include "rds-csi.webhook" .) .Release.Namespace) -}}
{{- end -}}
{{ toJson $names }}
{{- end }}
