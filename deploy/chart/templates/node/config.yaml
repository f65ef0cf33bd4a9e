{{- $appliance := include "rds-csi.appliances" . | fromJsonArray | first -}}
{{- $topologyKeys := include "rds-csi.topologyKeys" . -}}
{{- if eq (include "rds-csi.hasNodes" .) "true" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "rds-csi.node" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
data:
  # Shared by all nodes; each plugin gets its node's name from its pod.
  node.toml: |
    csi_socket = "unix:///csi/csi.sock"
    controllers = {{ include "rds-csi.replicaAddresses" . }}
    metrics_address = "0.0.0.0:{{ include "rds-csi.nodePort" (dict "root" . "name" "metrics") }}"
    kubelet_directory = {{ .Values.node.kubeletDirectory | quote }}
    max_volumes = {{ .Values.node.maxVolumes }}
    {{- if include "rds-csi.hasLinux" . }}
    snapshots = true
    {{- end }}
    {{- if include "rds-csi.mayRecover" . }}
    recovery = true
    {{- end }}
    {{- with $topologyKeys }}
    topology_keys = {{ . }}
    {{- end }}

    [tls]
    ca = "/etc/rds-csi/tls/ca.crt"
    token_file = "/etc/rds-csi/token"

    [fabric]
    kind = "nvme"
    # Node plugins of version 0.1.0 need the colon.
    nqn_prefix = "{{ $appliance.nqnPrefix }}:"
    {{- with and (not $topologyKeys) (include "rds-csi.topologyToml" .) }}
    {{ . | nindent 4 }}
    {{- end }}
{{- end }}
