{{- $appliances := include "rds-csi.appliances" . | fromJsonArray -}}
{{- /* `default` has the short form where that suffices: replicas of the previous release know no other. */ -}}
{{- $first := first $appliances -}}
{{- $hasShortForm := and (eq $first.name "default") (not $first.labels) (not $first.closed) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rds-csi.controller" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
data:
  # Shared by all replicas; each gets its name from its pod.
  controller.toml: |
    data_dir = "/var/lib/rds-csi"
    listen = "0.0.0.0:{{ .Values.controller.port }}"
    csi_socket = "unix:///csi/csi.sock"
    metrics_address = "0.0.0.0:9809"
    {{- if .Values.controller.statusPage }}
    status_page_address = "127.0.0.1:9880"
    {{- end }}
    require_detach_proof = {{ .Values.controller.requireDetachProof }}
    reap_after_seconds = {{ .Values.controller.reapAfterSeconds }}
    {{- /* Omitted if it is the default: replicas of the previous release refuse unknown settings. */}}
    {{- with .Values.controller.cutAfterMs }}
    {{- if ne (int .) 500 }}
    cut_after_ms = {{ . }}
    {{- end }}
    {{- end }}
    {{- with .Values.controller.rebootSilenceSeconds }}
    {{- if ne (int .) 40 }}
    reboot_silence_seconds = {{ . }}
    {{- end }}
    {{- end }}

    [tls]
    ca = "/etc/rds-csi/tls/ca.crt"
    cert = "/etc/rds-csi/tls/tls.crt"
    key = "/etc/rds-csi/tls/tls.key"
    {{- range $appliance := $appliances }}
    {{- $isNamed := not (and $hasShortForm (eq .name "default")) }}
    {{- if $isNamed }}

    [appliances.{{ .name }}]
    {{- if .closed }}
    closed = true
    {{- end }}
    {{- with .labels }}
    labels = {{ include "rds-csi.inlineToml" . }}
    {{- end }}
    {{- with .topology }}
    topology = {{ include "rds-csi.inlineToml" . }}
    {{- end }}
    {{- if and $.Values.orphans.enabled .exclusiveVolumePaths }}
    exclusive_volume_paths = {{ toJson .exclusiveVolumePaths }}
    {{- end }}

    [appliances.{{ .name }}.login]
    {{- else }}

    [appliance]
    {{- end }}
    {{- if eq $appliance.kind "linux" }}
    kind = "linux"
    {{- end }}
    address = {{ $appliance.managementIP | quote }}
    port = {{ $appliance.sshPort }}
    user = {{ $appliance.sshUser | quote }}
    private_key_file = "/etc/rds-csi/{{ .directory }}/rds-private-key"
    host_key_file = "/etc/rds-csi/{{ .directory }}/rds-host-key"
    fence_name = {{ $appliance.fenceName | quote }}
    {{- if ne (int $appliance.changePauseMs) 250 }}
    change_pause_ms = {{ $appliance.changePauseMs }}
    {{- end }}
    {{- if $appliance.restrictHosts }}
    restrict_hosts = true
    {{- end }}
    {{- if .pair.servers }}

    [{{ $isNamed | ternary (printf "appliances.%s.login" .name) "appliance" }}.pair]
    servers = {{ toJson .pair.servers }}
    automatic_takeover = {{ .pair.automaticTakeover }}
    {{- end }}
    {{- if $isNamed }}

    [appliances.{{ .name }}.volumes]
    {{- else }}

    [volumes]
    {{- end }}
    nvme_address = {{ $appliance.storageIP | quote }}
    nvme_port = {{ $appliance.nvmePort }}
    volume_path = {{ $appliance.basePath | quote }}
    nqn_prefix = {{ $appliance.nqnPrefix | quote }}
    {{- with $appliance.allowedStorageIPs }}
    allowed_nvme_addresses = {{ toJson . }}
    {{- end }}
    {{- end }}

    [timing]
    heartbeat_ms = {{ .Values.controller.raft.heartbeatMs }}
    election_min_ms = {{ .Values.controller.raft.electionMinMs }}
    election_max_ms = {{ .Values.controller.raft.electionMaxMs }}

    [kubernetes]
    enabled = true
    one_publish_per_vm = {{ .Values.controller.onePublishPerVm }}
    {{- if include "rds-csi.schedules" . | fromJson }}
    schedules_namespace = {{ .Release.Namespace | quote }}
    {{- end }}

    [kubernetes.node_tokens]
    audience = {{ include "rds-csi.audience" . | quote }}
    namespace = {{ .Release.Namespace | quote }}
    service_account = {{ include "rds-csi.node" . | quote }}
    {{- with and $hasShortForm (include "rds-csi.topologyToml" .) }}
    {{ . | nindent 4 }}
    {{- end }}
    {{- if .Values.orphans.enabled }}

    [orphans]
    enabled = true
    dry_run = {{ .Values.orphans.dryRun }}
    interval_seconds = {{ .Values.orphans.intervalSeconds }}
    grace_seconds = {{ .Values.orphans.graceSeconds }}
    {{- if $hasShortForm }}
    exclusive_volume_paths = {{ toJson .Values.orphans.exclusiveVolumePaths }}
    {{- end }}
    max_per_pass = {{ .Values.orphans.maxPerPass }}
    {{- else if or (ne (int .Values.orphans.intervalSeconds) 3600) (and (include "rds-csi.hasValidGrace" .) (ne (int .Values.orphans.graceSeconds) 300)) }}
    {{- /* Orphans are listed also while none is removed. */}}

    [orphans]
    interval_seconds = {{ int .Values.orphans.intervalSeconds }}
    {{- if include "rds-csi.hasValidGrace" . }}
    grace_seconds = {{ int .Values.orphans.graceSeconds }}
    {{- end }}
    {{- end }}
    {{- with .Values.ledgerBackups }}

    [ledger_backups]
    {{- range $name, $value := . }}
    {{ snakecase $name }} = {{ int $value }}
    {{- end }}
    {{- end }}
    {{- if (.Values.recovery).enabled }}

    [recovery]
    mode = {{ .Values.recovery.mode | default "automatic" | toJson }}
    {{- range $name, $value := omit .Values.recovery "enabled" "mode" }}
    {{ snakecase $name }} = {{ toJson $value }}
    {{- end }}
    {{- end }}
    {{- if .Values.hotplug.enabled }}

    [hotplug]
    listen = "0.0.0.0:9443"
    strict = {{ .Values.hotplug.strict }}
    mutate = {{ .Values.hotplug.mutate }}
    max_hold_seconds = {{ .Values.hotplug.maxHoldSeconds }}
    kubevirt_namespace = {{ .Values.hotplug.kubevirtNamespace | quote }}
    {{- end }}
    {{- $limits := .Values.controller.limits | default dict }}
    {{- $defaults := dict "unknownCallers" 8192 "requestsWithoutCertificate" 64 "httpConnections" 256 }}
    {{- $changed := false }}
    {{- range $name, $limit := $limits }}{{ if ne (int $limit) (index $defaults $name) }}{{ $changed = true }}{{ end }}{{ end }}
    {{- if $changed }}

    [limits]
    {{- range $name, $limit := $limits }}
    {{ snakecase $name }} = {{ $limit }}
    {{- end }}
    {{- end }}
    {{- range $index := until (int .Values.controller.replicas) }}

    [[peers]]
    name = "{{ include "rds-csi.controller" $ }}-{{ $index }}"
    address = {{ include "rds-csi.replicaAddress" (dict "name" (include "rds-csi.controller" $) "index" $index "namespace" $.Release.Namespace "port" $.Values.controller.port) | quote }}
    {{- end }}
  # For `kubectl exec`: rds-csi ctl --config /etc/rds-csi/ctl.toml status
  ctl.toml: |
    endpoints = {{ include "rds-csi.replicaAddresses" . }}
    ca = "/etc/rds-csi/tls/ca.crt"
    cert = "/etc/rds-csi/operator/tls.crt"
    key = "/etc/rds-csi/operator/tls.key"
