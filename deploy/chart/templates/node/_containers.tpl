{{/* Each address at which a pool may listen, with its port. */}}
{{- define "rds-csi.storagePorts" -}}
{{- $ports := list -}}
{{- range $pool := include "rds-csi.appliances" . | fromJsonArray -}}
  {{- range concat (list .storageIP) .sshAddresses .allowedStorageIPs | compact -}}
    {{- $ports = append $ports (printf "%s:%d" . (int $pool.nvmePort)) -}}
  {{- end -}}
{{- end -}}
{{ $ports | uniq | sortAlpha | join "," }}
{{- end }}

{{/* Reused values of an earlier release lack the key. */}}
{{- define "rds-csi.blocksPods" -}}{{ ne (toJson .Values.node.blockPods) "false" }}{{- end }}

{{- define "rds-csi.nodeContainers" -}}
- name: node
  image: {{ include "rds-csi.image" . }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args:
    - node
    - --config=/etc/rds-csi/node.toml
    - --node-id=$(NODE_NAME)
  env:
    - name: NODE_NAME
      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
    - name: RDS_CSI_LOG
      value: {{ .Values.node.log | quote }}
    - name: RDS_CSI_STORAGE_PORTS
      value: {{ include "rds-csi.storagePorts" . | quote }}
    - name: RDS_CSI_BLOCK_PODS
      value: {{ include "rds-csi.blocksPods" . | quote }}
    {{- if .Values.node.modprobe }}
    - name: RDS_CSI_MODULES
      value: {{ join "," .Values.node.modules | quote }}
    {{- end }}
    - name: RDS_CSI_NESTED_PID_NAMESPACE
      value: {{ .Values.node.nestedPidNamespace | default false | quote }}
    - name: RDS_CSI_SHUTDOWN_SECONDS
      value: {{ dig "shutdownSeconds" 30 .Values.node | int | quote }}
    {{- with .Values.node.routedNodes }}
    {{- range . }}
    {{- include "rds-csi.checkAddress" (dict "name" "node.routedNodes" "address" (splitList "/" . | first) "port" "appliance.nvmePort") }}
    {{- end }}
    - name: RDS_CSI_ROUTED_NODES
      value: {{ join "," . | quote }}
    {{- end }}
  ports:
    - {name: metrics, containerPort: {{ include "rds-csi.nodePort" (dict "root" . "name" "metrics") }}, protocol: TCP}
  # The probes that restart a container are patient: a restart does not help a node that is short of CPU.
  startupProbe:
    httpGet: {path: /healthz, port: metrics}
    periodSeconds: 2
    timeoutSeconds: 15
    failureThreshold: 30
  # Served by the livenessprobe sidecar, which calls Probe on the CSI socket and listens on 127.0.0.1 only.
  livenessProbe:
    httpGet: {host: 127.0.0.1, path: /healthz, port: {{ include "rds-csi.nodePort" (dict "root" . "name" "livenessProbe") }}}
    periodSeconds: 10
    timeoutSeconds: 20
    failureThreshold: 6
  # Ready once the node is registered with the controllers.
  readinessProbe:
    httpGet: {path: /readyz, port: metrics}
    periodSeconds: 5
    timeoutSeconds: 3
  securityContext:
    privileged: true
    runAsUser: 0
    readOnlyRootFilesystem: true
  resources:
    {{- toYaml .Values.node.resources | nindent 4 }}
  volumeMounts:
    - {name: plugin, mountPath: /csi}
    - {name: kubelet, mountPath: {{ .Values.node.kubeletDirectory | quote }}, mountPropagation: Bidirectional}
    - {name: dev, mountPath: /dev}
    - {name: sys, mountPath: /sys}
    - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
    - {name: settings, mountPath: /etc/rds-csi, readOnly: true}
- name: node-driver-registrar
  image: {{ include "rds-csi.imageOf" (list $ .Values.sidecars.nodeDriverRegistrar.image) }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args:
    - --csi-address=/csi/csi.sock
    - --kubelet-registration-path={{ .Values.node.kubeletDirectory }}/plugins/{{ include "rds-csi.driver" . }}/csi.sock
    - --http-endpoint=127.0.0.1:{{ include "rds-csi.nodePort" (dict "root" . "name" "registrar") }}
    # It exits if the plugin answers later than this, which by default is 1 s.
    - --timeout=30s
  ports:
    - {name: registrar, containerPort: {{ include "rds-csi.nodePort" (dict "root" . "name" "registrar") }}, protocol: TCP}
  livenessProbe:
    httpGet: {host: 127.0.0.1, path: /healthz, port: registrar}
    initialDelaySeconds: 10
    periodSeconds: 30
    timeoutSeconds: 20
  securityContext:
    # Only root may use the sockets.
    runAsUser: 0
    {{- include "rds-csi.confined" . | nindent 4 }}
    {{- include "rds-csi.seLinuxOptions" . | nindent 4 }}
  resources:
    {{- toYaml .Values.sidecars.nodeDriverRegistrar.resources | nindent 4 }}
  volumeMounts:
    - {name: plugin, mountPath: /csi}
    - {name: registration, mountPath: /registration}
- name: liveness-probe
  image: {{ include "rds-csi.imageOf" (list $ .Values.sidecars.livenessProbe.image) }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  # Serves the livenessProbe of the container `node`.
  args:
    - --csi-address=/csi/csi.sock
    - --http-endpoint=127.0.0.1:{{ include "rds-csi.nodePort" (dict "root" . "name" "livenessProbe") }}
    - --probe-timeout=15s
  ports:
    - {name: healthz, containerPort: {{ include "rds-csi.nodePort" (dict "root" . "name" "livenessProbe") }}, protocol: TCP}
  securityContext:
    runAsUser: 0
    {{- include "rds-csi.confined" . | nindent 4 }}
    {{- include "rds-csi.seLinuxOptions" . | nindent 4 }}
  resources:
    {{- toYaml .Values.sidecars.livenessProbe.resources | nindent 4 }}
  volumeMounts:
    - {name: plugin, mountPath: /csi}
{{- end }}
