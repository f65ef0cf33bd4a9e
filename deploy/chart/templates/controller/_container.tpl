{{- define "rds-csi.controllerContainer" -}}
- name: controller
  image: {{ include "rds-csi.image" . }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args:
    - controller
    - --config=/etc/rds-csi/controller.toml
    - --name=$(POD_NAME)
  env:
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    - name: RDS_CSI_LOG
      value: {{ .Values.controller.log | quote }}
    - name: RDS_CSI_RECOVERY_ORDER
      value: /etc/rds-csi/recovery-order
    {{- if hasKey .Values.controller "finalizeAfterHours" }}
    - name: RDS_CSI_FINALIZE_AFTER_HOURS
      value: {{ int .Values.controller.finalizeAfterHours | quote }}
    {{- end }}
  ports:
    - {name: gateway, containerPort: {{ .Values.controller.port }}, protocol: TCP}
    - {name: metrics, containerPort: 9809, protocol: TCP}
    - {name: healthz, containerPort: 9808, protocol: TCP}
    {{- if .Values.hotplug.enabled }}
    - {name: webhook, containerPort: 9443, protocol: TCP}
    {{- end }}
  lifecycle:
    preStop:
      # It reads the replica's name from POD_NAME: Kubernetes does not expand variables in hooks.
      exec:
        command: [/usr/local/bin/rds-csi, hand-over, --config, /etc/rds-csi/controller.toml]
  # Recovery of a long log can take minutes.
  startupProbe:
    httpGet: {path: /healthz, port: metrics}
    periodSeconds: 2
    failureThreshold: 90
  # Served by the livenessprobe sidecar, which calls Probe on the CSI socket. It does not depend on the quorum, the
  # appliance or the API server, because a restart would repair none of them.
  livenessProbe:
    httpGet: {path: /healthz, port: healthz}
    periodSeconds: 10
    timeoutSeconds: 5
    failureThreshold: 6
  # Depends on the quorum, so that a rolling update waits for it.
  readinessProbe:
    httpGet: {path: /readyz, port: metrics}
    periodSeconds: 2
    timeoutSeconds: 2
    failureThreshold: 3
  securityContext:
    {{- include "rds-csi.confined" . | nindent 4 }}
  resources:
    {{- toYaml .Values.controller.resources | nindent 4 }}
  volumeMounts:
    - {name: socket, mountPath: /csi}
    - {name: settings, mountPath: /etc/rds-csi, readOnly: true}
    - name: raft
      mountPath: /var/lib/rds-csi
      {{- if .Values.raftData.hostPath }}
      subPathExpr: $(POD_NAME)
      {{- end }}
{{- end }}

{{- define "rds-csi.sidecar" -}}
{{- $sidecar := index .root.Values.sidecars .values -}}
{{- $election := .root.Values.sidecarElection -}}
- name: {{ .name }}
  image: {{ include "rds-csi.imageOf" (list .root $sidecar.image) }}
  imagePullPolicy: {{ .root.Values.image.pullPolicy }}
  args:
    - --csi-address=/csi/csi.sock
    # The longest time that the driver needs, for an election and the appliance.
    - --timeout=60s
    # Retry soon after a refusal because the volume is still attached to another node.
    - --retry-interval-start=500ms
    - --retry-interval-max=15s
    - --leader-election
    - --leader-election-namespace={{ .root.Release.Namespace }}
    - --leader-election-lease-duration={{ $election.leaseDurationSeconds }}s
    - --leader-election-renew-deadline={{ $election.renewDeadlineSeconds }}s
    - --leader-election-retry-period={{ $election.retryPeriodSeconds }}s
    - --http-endpoint=:{{ .port }}
    {{- range .arguments }}
    - {{ . }}
    {{- end }}
  env:
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    - name: NAMESPACE
      valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  ports:
    - {name: {{ .name }}, containerPort: {{ .port }}, protocol: TCP}
  # Fails if the sidecar acts as the leader without having renewed its lease.
  livenessProbe:
    httpGet: {path: /healthz/leader-election, port: {{ .name }}}
    initialDelaySeconds: 10
    periodSeconds: 20
    timeoutSeconds: 5
  securityContext:
    {{- include "rds-csi.confined" .root | nindent 4 }}
  resources:
    {{- toYaml $sidecar.resources | nindent 4 }}
  volumeMounts:
    - {name: socket, mountPath: /csi}
{{- end }}

{{- define "rds-csi.controllerSidecars" -}}
{{- if eq (include "rds-csi.hasSidecars" .) "true" -}}
{{- $provisioner := list "--extra-create-metadata" -}}
{{- if include "rds-csi.topologyKeys" . -}}
{{- /* The driver gets only the selected node's topology, and none if no node is selected. */ -}}
{{- $provisioner = concat $provisioner (list "--strict-topology" "--immediate-topology=false") -}}
{{- end -}}
{{- if eq (include "rds-csi.capacity" .) "true" -}}
{{- $provisioner = concat $provisioner (list "--enable-capacity" "--capacity-ownerref-level=1" "--capacity-poll-interval=1m") -}}
{{- /* Each new volume updates the capacity of every class. At the default of one request a second, a new class's pods wait. */ -}}
{{- $provisioner = concat $provisioner (list "--kube-api-capacity-qps=20" "--kube-api-capacity-burst=40") -}}
{{- end -}}
{{ include "rds-csi.sidecar" (dict "root" . "name" "provisioner" "values" "provisioner" "port" 9811 "arguments" $provisioner) }}
{{- /* A detach from an unreachable node blocks a worker for seconds: a failed node with many VMs must not block the others. */}}
{{ include "rds-csi.sidecar" (dict "root" . "name" "attacher" "values" "attacher" "port" 9812 "arguments" (list "--worker-threads=100")) }}
{{- /* Calls to an appliance that is away must not take all of the 10 workers that these two have by default. */}}
{{- $areSeveral := gt (include "rds-csi.appliances" . | fromJsonArray | len) 1 }}
{{- /* Volumes can be expanded while in use, so the resizer does not need to watch pods. */}}
{{ include "rds-csi.sidecar" (dict "root" . "name" "resizer" "values" "resizer" "port" 9813 "arguments" (compact (list "--resize-timeout=60s" "--handle-volume-inuse-error=false" (ternary "--workers=100" "" $areSeveral)))) }}
{{- if include "rds-csi.hasSnapshots" . }}
{{ include "rds-csi.sidecar" (dict "root" . "name" "snapshotter" "values" "snapshotter" "port" 9814 "arguments" (ternary (list "--worker-threads=100") (list) $areSeveral)) }}
{{- end }}
{{- if include "rds-csi.listsBlocks" . }}
{{ include "rds-csi.blocksSidecar" . }}
{{- end }}
{{ end -}}
- name: liveness-probe
  image: {{ include "rds-csi.imageOf" (list $ .Values.sidecars.livenessProbe.image) }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  # Serves the livenessProbe of the container `controller`.
  args:
    - --csi-address=/csi/csi.sock
    - --http-endpoint=:9808
    - --probe-timeout=3s
  securityContext:
    {{- include "rds-csi.confined" . | nindent 4 }}
  resources:
    {{- toYaml .Values.sidecars.livenessProbe.resources | nindent 4 }}
  volumeMounts:
    - {name: socket, mountPath: /csi}
{{- end }}
