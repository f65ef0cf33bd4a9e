{{- $schedules := include "rds-csi.schedules" . | fromJson }}
{{- if $schedules }}
{{- if not (include "rds-csi.hasSnapshots" .) }}{{ fail "schedules: snapshots are off; they need a Linux server, and the snapshot CRDs or snapshots.enabled: true" }}{{ end }}
{{- if ne .Values.snapshots.deletionPolicy "Delete" }}{{ fail "schedules: expired snapshots would stay in the pool for ever; set snapshots.deletionPolicy: Delete" }}{{ end }}
{{- $name := printf "%s-schedules" (include "rds-csi.name" .) }}
{{- /* The name of a CronJob has at most 52 characters. */}}
{{- $prefix := printf "%s-schedule" (include "rds-csi.name" . | trunc 22 | trimSuffix "-") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
---
# For all namespaces, because a RoleBinding would not outlive a namespace that is deleted and created again.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [persistentvolumeclaims, persistentvolumes]
    verbs: [list]
  - apiGroups: [kubevirt.io]
    resources: [virtualmachines]
    verbs: [list]
  # A patch marks a snapshot as expired.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [list]
  - apiGroups: [snapshot.kubevirt.io]
    resources: [virtualmachinesnapshots]
    verbs: [get, list, create, delete]
  - apiGroups: [snapshot.kubevirt.io]
    resources: [virtualmachinerestores]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
# A run notes its failure on its CronJob. Not through the CronJob itself: that would allow a change of its pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  - apiGroups: [batch]
    resources: [cronjobs/status]
    resourceNames:
      {{- range $schedule, $_ := $schedules }}
      - {{ $prefix }}-{{ $schedule }}
      {{- end }}
    verbs: [patch]
---
# The controllers list a missed or failed run as a problem.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-reader
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [list, watch]
{{- range $role, $account := dict $name $name (print $name "-reader") (include "rds-csi.controller" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $role }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- range $schedule, $values := $schedules }}
{{- if not (regexMatch "^[a-z0-9]([a-z0-9-]{0,18}[a-z0-9])?$" $schedule) }}{{ fail (printf "schedules.%s: use a name of at most 20 lower-case letters, digits and inner hyphens" $schedule) }}{{ end }}
{{- if not (or .hourly .daily .weekly) }}{{ fail (printf "schedules.%s: set how many snapshots to keep in hourly, daily or weekly" $schedule) }}{{ end }}
{{- if not (or .namespaces .labels) }}{{ fail (printf "schedules.%s: select claims and VMs with namespaces, labels or both" $schedule) }}{{ end }}
{{- $at := .at | default "02:00" }}
{{- $weekday := .weekday | default "Sunday" }}
{{- $hour := substr 0 2 $at | atoi }}
{{- $minute := substr 3 5 $at | atoi }}
{{- /* It runs as often as its shortest tier. The other tiers keep some of those snapshots for longer. */}}
{{- $run := dict "period" 604800 "cron" (printf "%d %d * * %s" $minute $hour (substr 0 3 $weekday | lower)) "limit" 14400 }}
{{- if .hourly }}{{ $run = dict "period" 3600 "cron" (printf "%d * * * *" $minute) "limit" 2400 }}
{{- else if .daily }}{{ $run = dict "period" 86400 "cron" (printf "%d %d * * *" $minute $hour) "limit" 14400 }}{{ end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $prefix }}-{{ $schedule }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
    rds.csi.srvlab.io/schedule: {{ $schedule | quote }}
  annotations:
    rds.csi.srvlab.io/schedule-period: {{ $run.period | quote }}
spec:
  schedule: {{ $run.cron | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  # A late run is better than none.
  startingDeadlineSeconds: {{ $run.period }}
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 2
  jobTemplate:
    spec:
      # The second attempt takes only the snapshots that are missing.
      backoffLimit: 1
      activeDeadlineSeconds: {{ add $run.limit 900 }}
      {{- include "rds-csi.jobPod" (dict "root" $ "component" "schedules") | nindent 6 }}
            - name: schedule
              image: {{ include "rds-csi.image" $ }}
              imagePullPolicy: {{ $.Values.image.pullPolicy }}
              args:
                - schedule
                - --name={{ $schedule }}
                {{- range .namespaces }}
                - --namespace={{ . }}
                {{- end }}
                {{- range $key, $value := .labels }}
                - {{ printf "--label=%s=%s" $key $value | quote }}
                {{- end }}
                {{- range $tier, $count := pick $values "hourly" "daily" "weekly" }}
                {{- if $count }}
                - --{{ $tier }}={{ int $count }}
                {{- end }}
                {{- end }}
                - --at={{ $at }}
                - --weekday={{ lower $weekday }}
                - --snapshot-class={{ $.Values.snapshots.className }}
                {{- range include "rds-csi.appliances" $ | fromJsonArray }}
                {{- if ne .kind "linux" }}
                - --routeros-pool={{ .name }}
                {{- end }}
                {{- end }}
                - --time-limit={{ $run.limit }}
                - --cron-job={{ $.Release.Namespace }}/{{ $prefix }}-{{ $schedule }}
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                {{- include "rds-csi.confined" $ | nindent 16 }}
              # Like a controller, it holds all claims and snapshots in memory.
              resources:
                {{- toYaml $.Values.controller.resources | nindent 16 }}
{{- end }}
{{- end }}
