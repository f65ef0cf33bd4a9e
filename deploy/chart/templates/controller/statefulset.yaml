{{- $keys := include "rds-csi.keySources" . | fromJson -}}
{{- include "rds-csi.check" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "rds-csi.controller" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
    app.kubernetes.io/component: controller
spec:
  replicas: {{ .Values.controller.replicas }}
  serviceName: {{ include "rds-csi.controller" . }}
  # OrderedReady would wait until the first replica is ready, which needs a quorum.
  podManagementPolicy: Parallel
  # An update still replaces one replica at a time, and waits until it is ready.
  updateStrategy:
    type: RollingUpdate
    # Otherwise a pod that is deleted during a rollout that is stuck comes back with the earlier template.
    rollingUpdate: {partition: 0}
  minReadySeconds: 5
  {{- if include "rds-csi.ledgerClass" . }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  {{- end }}
  selector:
    matchLabels:
      {{- include "rds-csi.selector" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        {{- include "rds-csi.podLabels" (dict "root" . "component" "controller") | nindent 8 }}
      annotations:
        {{- with include "rds-csi.givenEntries" (list "controller.podAnnotations" .Values.controller.podAnnotations) }}{{ trim . | nindent 8 }}{{ end }}
        kubectl.kubernetes.io/default-container: controller
        rds.csi.srvlab.io/settings: {{ include (print $.Template.BasePath "/controller/config.yaml") . | sha256sum }}
        {{- if $keys.given }}
        rds.csi.srvlab.io/keys: {{ include (print $.Template.BasePath "/controller/secret.yaml") . | sha256sum }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "rds-csi.controller" . }}
      enableServiceLinks: false
      priorityClassName: {{ .Values.controller.priorityClassName | default "system-cluster-critical" }}
      # Time for the transfer of leadership (at most 10 s) and for running requests.
      terminationGracePeriodSeconds: 45
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "rds-csi.confinedPod" . | nindent 8 }}
      {{- with .Values.controller.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with concat (.Values.controller.tolerations | default list) (include "rds-csi.recoveryTolerations" . | fromYamlArray) }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- /* Never two replicas on one node, whatever else is given. */}}
      {{- $own := include "rds-csi.selector" . | fromYaml | merge (dict "app.kubernetes.io/component" "controller") }}
      {{- $affinity := deepCopy (.Values.controller.affinity | default dict) }}
      {{- $apart := $affinity.podAntiAffinity | default dict }}
      {{- $terms := prepend ($apart.requiredDuringSchedulingIgnoredDuringExecution | default list) (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $own)) }}
      affinity:
        {{- set $affinity "podAntiAffinity" (set $apart "requiredDuringSchedulingIgnoredDuringExecution" $terms) | toYaml | nindent 8 }}
      {{- if or .Values.raftData.hostPath .Values.raftData.nodes }}
      initContainers:
        # kubelet creates host directories as root, and does not apply fsGroup to them.
        - name: own-directory
          image: {{ include "rds-csi.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [install, -d, -m, "0700", -o, "{{ include "rds-csi.uid" . }}", -g, "{{ include "rds-csi.uid" . }}", /raft{{ if .Values.raftData.hostPath }}/$(POD_NAME){{ end }}]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          securityContext:
            runAsUser: 0
            runAsNonRoot: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [CHOWN, FOWNER, DAC_OVERRIDE]
          resources:
            {{- toYaml .Values.certificates.resources | nindent 12 }}
          volumeMounts:
            - {name: raft, mountPath: /raft}
      {{- end }}
      containers:
        {{- include "rds-csi.controllerContainer" . | nindent 8 }}
        {{- include "rds-csi.controllerSidecars" . | nindent 8 }}
      volumes:
        - name: socket
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        # Settings, certificates and the appliance's key; kubelet updates the files when they change.
        - name: settings
          projected:
            # 0440
            defaultMode: 288
            sources:
              - configMap:
                  name: {{ include "rds-csi.controller" . }}
              - secret:
                  name: {{ include "rds-csi.controllerSecret" . }}
                  items:
                    - {key: ca.crt, path: tls/ca.crt}
                    - {key: tls.crt, path: tls/tls.crt}
                    - {key: tls.key, path: tls/tls.key}
              - secret:
                  name: {{ include "rds-csi.operatorSecret" . }}
                  items:
                    - {key: tls.crt, path: operator/tls.crt}
                    - {key: tls.key, path: operator/tls.key}
              {{- with $keys.given }}
              {{- include "rds-csi.keySource" (list (include "rds-csi.keysSecret" $) .) | nindent 14 }}
              {{- end }}
              {{- range $secret, $own := $keys.own }}
              {{- include "rds-csi.keySource" (list $secret $own) | nindent 14 }}
              {{- end }}
              # Only `kubectl rds` writes these two, so that no upgrade and no GitOps tool undoes its work.
              - configMap:
                  name: rds-csi-recovery
                  optional: true
                  items:
                    - {key: order, path: recovery-order}
              - secret:
                  name: rds-csi-rotated-keys
                  optional: true
                  items:
                    {{- range include "rds-csi.appliances" . | fromJsonArray }}
                    - {key: {{ .name | quote }}, path: {{ .directory }}/rds-private-key.rotated}
                    {{- end }}
        {{- if include "rds-csi.listsBlocks" . }}
        - name: changed-blocks
          secret: {secretName: {{ (.Values.snapshots.changedBlocksTls).secretName | default (include "rds-csi.blocks" .) }}, defaultMode: 288}
        {{- end }}
        {{- if .Values.raftData.hostPath }}
        - name: raft
          hostPath: {path: {{ .Values.raftData.hostPath | quote }}, type: DirectoryOrCreate}
        {{- end }}
  {{- if include "rds-csi.ledgerClass" . }}
  volumeClaimTemplates:
    # The API server adds these two, and Argo CD would see a difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: raft
      spec:
        accessModes: [ReadWriteOnce]
        volumeMode: Filesystem
        storageClassName: {{ include "rds-csi.ledgerClass" . | quote }}
        resources:
          requests:
            storage: {{ .Values.raftData.size }}
  {{- end }}
