{{- if eq (include "rds-csi.hasNodes" .) "true" }}
# docs/develop/threat-model.md explains its privileges.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "rds-csi.node" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: {{ .Values.node.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "rds-csi.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        {{- include "rds-csi.podLabels" (dict "root" . "component" "node") | nindent 8 }}
      annotations:
        {{- with include "rds-csi.givenEntries" (list "node.podAnnotations" .Values.node.podAnnotations) }}{{ trim . | nindent 8 }}{{ end }}
        kubectl.kubernetes.io/default-container: node
        rds.csi.srvlab.io/settings: {{ include (print $.Template.BasePath "/node/config.yaml") . | sha256sum }}
    spec:
      serviceAccountName: {{ include "rds-csi.node" . }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: {{ .Values.node.priorityClassName | default "system-node-critical" }}
      # The kernel's NVMe/TCP connections belong to the network namespace of the process that opened them.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The check whether a device is in use has to see all processes of the host.
      hostPID: true
      # Longer than deadlines.drain_ms (20 s), within which running operations complete.
      terminationGracePeriodSeconds: 30
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # kubelet refuses a plugin whose topology differs from the node's labels.
      {{- $topologyKeys := include "rds-csi.topologyKeys" . }}
      nodeSelector:
        {{- merge (dict "kubernetes.io/os" "linux") (empty $topologyKeys | ternary .Values.topology dict) .Values.node.nodeSelector | toYaml | nindent 8 }}
      {{- $affinity := deepCopy (.Values.node.affinity | default dict) }}
      {{- with $topologyKeys }}
      {{- $labels := list }}
      {{- range fromJsonArray . }}{{ $labels = append $labels (dict "key" . "operator" "Exists") }}{{ end }}
      {{- /* One term is enough for a node, so each needs the labels. */}}
      {{- $terms := dig "nodeAffinity" "requiredDuringSchedulingIgnoredDuringExecution" "nodeSelectorTerms" (list dict) $affinity }}
      {{- range $terms }}{{ $_ := set . "matchExpressions" (concat $labels (.matchExpressions | default list)) }}{{ end }}
      {{- $_ := merge $affinity (dict "nodeAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms))) }}
      {{- end }}
      {{- with $affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with concat (.Values.node.tolerations | default list) (include "rds-csi.recoveryTolerations" . | fromYamlArray) }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- /* Reused values of an earlier release lack the key. */}}
      {{- $hasUdevRule := ne (toJson .Values.node.udevRule) "false" }}
      {{- if $hasUdevRule }}
      initContainers:
        {{- include "rds-csi.udevContainer" . | nindent 8 }}
      {{- end }}
      containers:
        {{- include "rds-csi.nodeContainers" . | nindent 8 }}
      volumes:
        - name: plugin
          hostPath: {path: "{{ .Values.node.kubeletDirectory }}/plugins/{{ include "rds-csi.driver" . }}", type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: "{{ .Values.node.kubeletDirectory }}/plugins_registry", type: Directory}
        - name: kubelet
          hostPath: {path: {{ .Values.node.kubeletDirectory | quote }}, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        - name: sys
          hostPath: {path: /sys, type: Directory}
        - name: machine-id
          hostPath: {path: /etc/machine-id, type: File}
        {{- if $hasUdevRule }}
        - name: udev-rules
          hostPath: {path: /run/udev/rules.d, type: DirectoryOrCreate}
        {{- end }}
        # Settings, the CA of the controllers' certificates, and the token that identifies this node.
        - name: settings
          projected:
            # 0400
            defaultMode: 256
            sources:
              - configMap:
                  name: {{ include "rds-csi.node" . }}
              - secret:
                  name: {{ include "rds-csi.nodeSecret" . }}
                  items:
                    - {key: ca.crt, path: tls/ca.crt}
              - serviceAccountToken:
                  audience: {{ include "rds-csi.audience" . }}
                  expirationSeconds: 3600
                  path: token
{{- end }}
