{{/* Names. A cluster can have only one installation, as the CSIDriver's name is fixed. */}}
{{- define "rds-csi.name" -}}{{ .Release.Name | trunc 40 | trimSuffix "-" }}{{- end }}
{{- define "rds-csi.controller" -}}{{ include "rds-csi.name" . }}-controller{{- end }}
{{- define "rds-csi.node" -}}{{ include "rds-csi.name" . }}-node{{- end }}
{{- define "rds-csi.webhook" -}}{{ include "rds-csi.name" . }}-webhook{{- end }}
{{/* Mutating webhooks are called in the order of these names, and that for VMs has to precede KubeVirt's virt-api-mutator. */}}
{{- define "rds-csi.webhookConfiguration" -}}
{{- $name := include "rds-csi.webhook" . -}}
{{ lt $name "virt" | ternary $name (print "rds-csi-" $name) }}
{{- end }}
{{- define "rds-csi.driver" -}}rds.csi.srvlab.io{{- end }}

{{/* The audience of the node plugins' tokens. */}}
{{- define "rds-csi.audience" -}}rds-csi{{- end }}

{{/* The user ID of the controllers and all of their sidecars: only its owner may use the CSI socket. */}}
{{- define "rds-csi.uid" -}}65532{{- end }}

{{/* Secrets with certificates. The nodes' Secret has no valuable key: a node may read all of any Secret that its pods
     mount. */}}
{{- define "rds-csi.caSecret" -}}{{ include "rds-csi.name" . }}-ca{{- end }}
{{- define "rds-csi.controllerSecret" -}}{{ include "rds-csi.name" . }}-controller-tls{{- end }}
{{- define "rds-csi.operatorSecret" -}}{{ include "rds-csi.name" . }}-operator-tls{{- end }}
{{- define "rds-csi.secretOfOperator" -}}{{ include "rds-csi.name" (index . 0) }}-operator-{{ index . 1 }}-tls{{- end }}
{{- define "rds-csi.nodeSecret" -}}{{ include "rds-csi.name" . }}-node-ca{{- end }}

{{- define "rds-csi.selector" -}}
app.kubernetes.io/name: rds-csi
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- define "rds-csi.labels" -}}
{{ include "rds-csi.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- include "rds-csi.givenEntries" (list "commonLabels" .Values.commonLabels) }}
{{- end }}

{{/* Further lines for labels or annotations. The arguments are the value's name and the value. Selectors, Helm and the driver's
tools need the chart's own entries, so those are refused. */}}
{{- define "rds-csi.givenEntries" -}}
{{- range $key, $value := index . 1 }}
{{- if regexMatch `^(app\.kubernetes\.io/(name|instance|version|managed-by|component)|kubectl\.kubernetes\.io/default-container|rds\.csi\.srvlab\.io/.*)$` $key }}
{{- fail (printf "%s: the chart sets %s itself; remove it" (first $) $key) }}
{{- end }}
{{ $key | quote }}: {{ $value | quote }}
{{- end }}
{{- end }}

{{/* The labels of the pods of `component`, which is also the name of its values. */}}
{{- define "rds-csi.podLabels" -}}
{{- $own := (get .root.Values .component).podLabels | default dict -}}
{{- $labels := include "rds-csi.labels" .root -}}
{{- range $key, $_ := .root.Values.commonLabels }}{{ if hasKey $own $key }}{{ fail (printf "%s.podLabels: %s is also in commonLabels; remove one of them" $.component $key) }}{{ end }}{{ end -}}
{{ $labels }}
app.kubernetes.io/component: {{ .component }}
{{- include "rds-csi.givenEntries" (list (print .component ".podLabels") $own) }}
{{- end }}

{{/* An image reference. The arguments are the root and the image's values. A digest takes precedence over the tag. */}}
{{- define "rds-csi.imageOf" -}}
{{- $registry := ((first .).Values.global).imageRegistry -}}
{{- with last . -}}
{{- $repository := .repository -}}
{{- /* The first part of a name is a registry only if it looks like a host. */ -}}
{{- with $registry }}{{ $repository = print (trimSuffix "/" .) "/" (regexReplaceAll `^([^/]*[.:][^/]*|localhost)/` $repository "") }}{{ end -}}
{{- $image := print $repository (empty .digest | ternary (print ":" .tag) (print "@" .digest)) -}}
{{- if or (contains "://" $image) (not (regexMatch "^[^:@]+(:[^:@]+)?(@[^:@]+:[^:@]+)?$" (base $image))) -}}
  {{- fail (printf "image.repository: %s gives %s, which is not the name of an image; set only HOST/PATH there, and the rest in image.tag or image.digest" .repository $image) -}}
{{- end -}}
{{ $image }}
{{- end -}}
{{- end }}
{{- define "rds-csi.image" -}}
{{- $repository := required "image.repository is required: the repository of the driver's image. The archive target/install/rds-csi.tgz of deploy/build has it set" .Values.image.repository -}}
{{ include "rds-csi.imageOf" (list . (dict "repository" $repository "tag" (.Values.image.tag | default .Chart.AppVersion) "digest" .Values.image.digest)) }}
{{- end }}

{{/* The addresses of the replicas: the DNS names of their pods, which also resolve before a pod is ready. */}}
{{- define "rds-csi.replicaAddress" -}}
{{ .name }}-{{ .index }}.{{ .name }}.{{ .namespace }}.svc:{{ .port }}
{{- end }}
{{- define "rds-csi.replicaAddresses" -}}
{{- $addresses := list -}}
{{- range $index := until (int .Values.controller.replicas) -}}
{{- $addresses = append $addresses (include "rds-csi.replicaAddress" (dict "name" (include "rds-csi.controller" $) "index" $index "namespace" $.Release.Namespace "port" $.Values.controller.port)) -}}
{{- end -}}
{{ toJson $addresses }}
{{- end }}

{{/* securityContext of a container that does not need the host. */}}
{{- define "rds-csi.confined" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* Without this, SELinux denies a confined container the socket of a privileged one, and the loading of modules. */}}
{{- define "rds-csi.seLinuxOptions" -}}
seLinuxOptions:
  type: spc_t
{{- end }}

{{/* securityContext of a pod that does not need the host. */}}
{{- define "rds-csi.confinedPod" -}}
runAsNonRoot: true
runAsUser: {{ include "rds-csi.uid" . }}
runAsGroup: {{ include "rds-csi.uid" . }}
fsGroup: {{ include "rds-csi.uid" . }}
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{/* Whether the provisioner publishes the free space. Without a topology it deletes what it publishes: it compares an empty
map of labels with none, which the API server returns. If the CSIDriver had storageCapacity then, no pod would be scheduled. */}}
{{- define "rds-csi.capacity" -}}{{ and .Values.sidecars.provisioner.capacity (not (empty (or .Values.topology (include "rds-csi.topologyKeys" .)))) }}{{- end }}

{{/* The topology as a TOML table. */}}
{{- define "rds-csi.topologyToml" -}}
{{- with .Values.topology }}
[topology]
{{- range $key, $value := . }}
{{ $key | quote }} = {{ $value | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* A map of strings as an inline table of TOML. */}}
{{- define "rds-csi.inlineToml" -}}
{{- $pairs := list -}}
{{- range $key, $value := . }}{{ $pairs = append $pairs (printf "%s = %s" (toJson $key) (toJson $value)) }}{{ end -}}
{{ printf "{%s}" (join ", " $pairs) }}
{{- end }}

{{/* `helm upgrade --reuse-values` from a release without these switches leaves them unset: that means enabled. */}}
{{- define "rds-csi.hasNodes" -}}{{ ne (toString .Values.node.enabled) "false" }}{{- end }}
{{- define "rds-csi.hasSidecars" -}}{{ ne (toString .Values.sidecars.enabled) "false" }}{{- end }}

{{/* Empty for no. */}}
{{- define "rds-csi.hasSnapshots" -}}
{{- $enabled := toString (.Values.snapshots).enabled -}}
{{- if or (eq $enabled "true") (and (eq $enabled "auto") (.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1")) }}{{ include "rds-csi.hasLinux" . }}{{ end -}}
{{- end }}

{{/* The schedules as a JSON object. null removes an entry of an earlier file of values. */}}
{{- define "rds-csi.schedules" -}}
{{- $schedules := dict -}}
{{- range $name, $values := .Values.schedules }}{{ if kindIs "map" $values }}{{ $_ := set $schedules $name $values }}{{ end }}{{ end -}}
{{ toJson $schedules }}
{{- end }}

{{/* Not empty if the controllers may recover dead nodes, and not only report them. */}}
{{- define "rds-csi.mayRecover" -}}
{{- if and (.Values.recovery).enabled (ne (toString (.Values.recovery).mode) "report") }}true{{ end -}}
{{- end }}

{{/* Unless snapshots.groups is set, an upgrade does not remove a class that the release has. */}}
{{- define "rds-csi.hasGroupClass" -}}
{{- $groups := toString (.Values.snapshots).groups -}}
{{- $api := "groupsnapshot.storage.k8s.io/v1" -}}
{{- if eq $groups "true" -}}
true
{{- else if and (ne $groups "false") (include "rds-csi.hasSnapshots" .) (.Capabilities.APIVersions.Has $api) -}}
{{- $class := lookup $api "VolumeGroupSnapshotClass" "" .Values.snapshots.className -}}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $class -}}
{{- if or (eq (toString .Values.snapshots.enabled) "true") (eq $owner .Release.Name) }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* A port of the node plugin on the host's network. */}}
{{- define "rds-csi.nodePort" -}}
{{- $defaults := dict "metrics" 9809 "livenessProbe" 19808 "registrar" 19807 -}}
{{ index (merge (dict) (.root.Values.node.ports | default dict) $defaults) .name }}
{{- end }}

{{/* Why the driver would refuse `address`; empty if it would not. `port` is the name of the value for its port. */}}
{{- define "rds-csi.addressMistake" -}}
{{- $byte := "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])" -}}
{{- $v4 := printf `%s(\.%s){3}$` $byte $byte -}}
{{- /* An IPv6 address may end with an IPv4 address, which stands for two groups. */ -}}
{{- $v6 := regexReplaceAll (print ":" $v4) .address ":0:0" -}}
{{- $count := splitList ":" $v6 | compact | len -}}
{{- $groups := "[[:xdigit:]]{1,4}(:[[:xdigit:]]{1,4})*" -}}
{{- $isV6 := and (le $count 8) (regexMatch (eq $count 8 | ternary (printf "^%s$" $groups) (printf "^(%s)?::(%s)?$" $groups $groups)) $v6) -}}
{{- $labels := print (trimSuffix "." .address) "." -}}
{{- $isName := and (regexMatch `^([[:alnum:]]([[:alnum:]-]{0,61}[[:alnum:]])?\.)+$` $labels) (not (regexMatch `(^|\.)[0-9]+\.$` $labels)) (le (len .address) 253) -}}
{{- if regexMatch `^([^:]+|\[.*\]):[0-9]*$` .address -}}
  {{ .address }} has a port; set only the address here, and the port in {{ .port }}
{{- else if not (or (regexMatch (print "^" $v4) .address) $isV6 $isName) -}}
  {{ quote .address }} is neither an IP address nor a DNS name
{{- end -}}
{{- end }}

{{/* The same as a check of the value `name`, which may be empty. */}}
{{- define "rds-csi.checkAddress" -}}
{{- with and .address (include "rds-csi.addressMistake" .) }}{{ fail (print $.name ": " .) }}{{ end -}}
{{- end }}

{{/* Why the driver would refuse a directory on an appliance; empty if it would not. */}}
{{- define "rds-csi.pathMistake" -}}
{{- if or (not (regexMatch "^(/[A-Za-z0-9_-][A-Za-z0-9._-]*)+$" .)) (contains ".." .) (gt (len .) 255) -}}
  {{ quote . }} must be an absolute path of at most 255 letters, digits and ._- without a hidden part, '..' or a trailing '/'
{{- end -}}
{{- end }}

{{/* Refuses unknown log levels and modules: the driver would take an unknown word for a module, and log nothing. */}}
{{- define "rds-csi.checkLog" -}}
{{- $level := "(?i:error|warn|info|debug|trace|off|[0-5])" -}}
{{- $module := "(rds_csi|controller|node|replica|storage|backend|csi|observer|state_machine|tls|openraft)" -}}
{{- range $part := splitList "," .log -}}
{{- if not (regexMatch (printf "^(%s|%s|[A-Za-z0-9_]+::[A-Za-z0-9_:]+|[^= ]+=%s|.*\\[.*)$" $level $module $level) $part) }}{{ fail (printf "%s: %q is not a log level; use error, warn, info, debug, trace or off, or levels by module such as info,replica=debug" $.name $part) }}{{ end -}}
{{- end -}}
{{- end }}

{{/* Checks that a JSON schema cannot express. */}}
{{- define "rds-csi.check" -}}
{{- if eq (toString .Values.enabled) "false" }}{{ fail "enabled: false works only as the condition of a dependency; add `condition` to it in your Chart.yaml, or remove the value" }}{{ end -}}
{{- include "rds-csi.checkAppliances" . -}}
{{- include "rds-csi.checkRemoval" . -}}
{{- include "rds-csi.checkLabels" . -}}
{{- include "rds-csi.checkKeys" . -}}
{{- with include "rds-csi.topologyKeys" . -}}
{{- /* The provisioner would find no node in a class's allowedTopologies. */ -}}
{{- $reported := fromJsonArray . -}}
{{- range $key, $_ := $.Values.topology -}}
{{- if not (has $key $reported) }}{{ fail (printf "topology: no pool has the label %s, as each has its own topology; remove the label here" $key) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- include "rds-csi.checkClasses" . -}}
{{- range $key, $_ := .Values.monitoring.labels }}{{ if hasKey ($.Values.commonLabels | default dict) $key }}{{ fail (printf "monitoring.labels: %s is also in commonLabels; remove one of them" $key) }}{{ end }}{{ end -}}
{{- if and (eq (toString (.Values.snapshots).enabled) "true") (not (include "rds-csi.hasLinux" .)) }}{{ fail "snapshots.enabled: the driver cannot copy volumes on RouterOS; snapshots need appliance.kind: linux" }}{{ end -}}
{{- if and (eq (toString (.Values.snapshots).groups) "true") (not (include "rds-csi.hasSnapshots" .)) }}{{ fail "snapshots.groups: snapshots are off; they need a Linux server, and the snapshot CRDs or snapshots.enabled: true" }}{{ end -}}
{{- if and (include "rds-csi.hasSnapshots" .) (not .Values.sidecars.snapshotter) }}{{ fail "snapshots.enabled: the reused values lack the new defaults; upgrade with --reset-then-reuse-values" }}{{ end -}}
{{- if and (.Values.snapshots).changedBlocks (not (include "rds-csi.hasSnapshots" .)) }}{{ fail "snapshots.changedBlocks: snapshots are off; they need a Linux server, and the snapshot CRDs or snapshots.enabled: true" }}{{ end -}}
{{- if and (.Values.snapshots).changedBlocks (not .Values.sidecars.snapshotMetadata) }}{{ fail "snapshots.changedBlocks: the reused values lack the new defaults; upgrade with --reset-then-reuse-values" }}{{ end -}}
{{- with (.Values.snapshots).backups }}{{ if .enabled -}}
{{- if not (include "rds-csi.hasSnapshots" $) }}{{ fail "snapshots.backups.enabled: snapshots are off; they need a Linux server, and the snapshot CRDs or snapshots.enabled: true" }}{{ end -}}
{{- if not (and .className (hasKey . "reservedPercent")) }}{{ fail "snapshots.backups.enabled: the reused values lack the new defaults; upgrade with --reset-then-reuse-values" }}{{ end -}}
{{- if eq .className $.Values.snapshots.className }}{{ fail "snapshots.backups.className: must differ from snapshots.className" }}{{ end -}}
{{- end }}{{ end -}}
{{- if and (.Values.recovery).enabled (not (include "rds-csi.hasLinux" .)) }}{{ fail "recovery.enabled: needs appliance.kind: linux. RouterOS cannot cut off a single node, so a node that only seems dead would write beside its successor" }}{{ end -}}
{{- /* Older releases accepted a mode alone, without an effect. So an upgrade goes on, and its notes say that recovery is off. */ -}}
{{- if and .Release.IsInstall (.Values.recovery).mode (not (kindIs "bool" (.Values.recovery).enabled)) }}{{ fail "recovery.mode: has no effect alone; add recovery.enabled: true to turn the recovery of dead nodes on, or false to keep it off" }}{{ end -}}
{{- if has "admin" (.Values.certificates.operators | default list) }}{{ fail "certificates.operators: remove admin, who always has a certificate" }}{{ end -}}
{{- if and .Values.certificates.certManager .Values.certificates.authorityNotBefore }}{{ fail "certificates.authorityNotBefore: does not work with cert-manager; docs/security.md says how to replace its authority" }}{{ end -}}
{{- include "rds-csi.checkLog" (dict "name" "controller.log" "log" .Values.controller.log) -}}
{{- include "rds-csi.checkLog" (dict "name" "node.log" "log" .Values.node.log) -}}
{{- $ports := list -}}
{{- range $name := list "metrics" "livenessProbe" "registrar" -}}
{{- $ports = append $ports (include "rds-csi.nodePort" (dict "root" $ "name" $name)) -}}
{{- end -}}
{{- if lt (len (uniq $ports)) 3 }}{{ fail (printf "node.ports: %s: the three ports must be different" (join ", " $ports)) }}{{ end -}}
{{- if eq (mod (int .Values.controller.replicas) 2) 0 }}{{ fail "controller.replicas: must be odd; 3 is recommended" }}{{ end -}}
{{- with .Values.controller.raft }}{{ if not (and (lt (int .heartbeatMs) (int .electionMinMs)) (lt (int .electionMinMs) (int .electionMaxMs))) -}}
{{- fail (printf "controller.raft: must be heartbeatMs < electionMinMs < electionMaxMs, but they are %v, %v and %v" .heartbeatMs .electionMinMs .electionMaxMs) -}}
{{- end }}{{ end -}}
{{- include "rds-csi.checkLedger" . -}}
{{- if and .Values.orphans.enabled (not (include "rds-csi.hasValidGrace" .)) }}{{ fail "orphans.graceSeconds: must be 1 to 604800" }}{{ end -}}
{{- $election := .Values.sidecarElection -}}
{{- if not (and (lt (int $election.retryPeriodSeconds) (int $election.renewDeadlineSeconds)) (lt (int $election.renewDeadlineSeconds) (int $election.leaseDurationSeconds))) }}{{ fail "sidecarElection: must be retryPeriodSeconds < renewDeadlineSeconds < leaseDurationSeconds" }}{{ end -}}
{{- end }}

{{/* Whether a Job applies the StorageProfiles; empty for no. `helm upgrade --reuse-values` from a release has no such values. */}}
{{- define "rds-csi.appliesProfiles" -}}
{{- $enabled := toString (.Values.storageProfiles).enabled -}}
{{- $isWanted := or (eq $enabled "true") (and (eq $enabled "auto") (.Capabilities.APIVersions.Has "cdi.kubevirt.io/v1beta1")) -}}
{{- if and $isWanted (include "rds-csi.classes" . | fromJsonArray) (eq (include "rds-csi.hasNodes" .) "true") }}true{{ end -}}
{{- end }}

{{/* Whether a hook guards the uninstallation; empty for no. Without Helm's release, its Job would run at once. Without node plugins,
the volumes may be those of the Go driver. */}}
{{- define "rds-csi.guardsUninstall" -}}
{{- $guard := dig "uninstallGuard" "auto" .Values.AsMap | toString -}}
{{- if eq $guard "true" }}true
{{- else if and (eq $guard "auto") (eq (include "rds-csi.hasNodes" .) "true") (lookup "v1" "Namespace" "" "kube-system") }}true
{{- end -}}
{{- end }}

{{/* Whether the driver accepts orphans.graceSeconds; empty for no. The schema allows more, as the releases did. */}}
{{- define "rds-csi.hasValidGrace" -}}
{{- if and (ge (int .Values.orphans.graceSeconds) 1) (le (int .Values.orphans.graceSeconds) 604800) }}true{{ end -}}
{{- end }}

{{/* Annotations of a Job that runs at each upgrade. Argo CD always renders revision 1, so it has to replace the Job, and must
not miss it after its TTL. Flux would take that for a drift, too. */}}
{{- define "rds-csi.jobAnnotations" -}}
argocd.argoproj.io/hook: Sync
argocd.argoproj.io/hook-delete-policy: BeforeHookCreation
helm.toolkit.fluxcd.io/driftDetection: disabled
{{- end }}

{{/* The labels and annotations of a class: the user's (`given`), and the chart's, whose labels Helm and the driver's tools need. */}}
{{- define "rds-csi.classMetadata" -}}
{{- $labels := include "rds-csi.labels" .root -}}
labels:
  {{- $labels | nindent 2 }}
  {{- range $key, $value := .given.labels }}
  {{- if hasKey ($.root.Values.commonLabels | default dict) $key }}{{ fail (printf "%s: the label %s is also in commonLabels; remove one of them" $.name $key) }}{{ end }}
  {{- if hasKey (fromYaml $labels) $key }}{{ fail (printf "%s: the chart sets the label %s itself; remove it" $.name $key) }}{{ end }}
  {{ $key | quote }}: {{ $value | quote }}
  {{- end }}
{{- with mergeOverwrite .annotations (.given.annotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The specification of a Job on the controllers' nodes, up to its list of containers. */}}
{{- define "rds-csi.job" -}}
backoffLimit: 6
activeDeadlineSeconds: 600
ttlSecondsAfterFinished: 3600
{{ include "rds-csi.jobPod" . }}
{{- end }}
{{- define "rds-csi.jobPod" -}}
{{- $component := .component -}}
{{- with .root -}}
template:
  metadata:
    labels:
      {{- include "rds-csi.labels" . | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  spec:
    serviceAccountName: {{ include "rds-csi.name" . }}-{{ $component }}
    enableServiceLinks: false
    restartPolicy: Never
    {{- with .Values.imagePullSecrets }}
    imagePullSecrets:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    securityContext:
      {{- include "rds-csi.confinedPod" . | nindent 6 }}
    {{- with .Values.controller.nodeSelector }}
    nodeSelector:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with (.Values.controller.affinity).nodeAffinity }}
    affinity:
      {{- dict "nodeAffinity" . | toYaml | nindent 6 }}
    {{- end }}
    {{- with .Values.controller.tolerations }}
    tolerations:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    containers:
{{- end }}
{{- end }}
