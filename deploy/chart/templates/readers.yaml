{{- with .Values.readers }}
{{- $name := printf "%s-reader" (include "rds-csi.name" $) }}
{{- $pods := list }}
{{- range until (int $.Values.controller.replicas) }}{{ $pods = append $pods (printf "%s-%d" (include "rds-csi.controller" $) .) }}{{ end }}
# `kubectl rds` runs its commands in a controller's pod, and RBAC cannot limit which ones. The policy does.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ $.Release.Namespace | quote }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CONNECT], resources: [pods/exec]}
  matchConditions:
    # The role's verb `read-only` marks its holders. Whoever may read the Secrets has the operator's key anyway.
    - name: by-a-reader
      expression: >-
        authorizer.group('').resource('pods').subresource('exec').namespace(request.namespace).name(request.name).check('read-only').allowed() &&
        !authorizer.group('').resource('secrets').namespace(request.namespace).check('get').allowed()
  variables:
    - {name: words, expression: "dyn(object).command.filter(word, word != '--output=json')"}
  validations:
    - message: a reader of rds-csi may run only the commands that show something
      expression: >-
        dyn(object).?container.orValue('') == 'controller' && (variables.words == ['rds-csi', '--version'] ||
          variables.words.join(' ').matches('^rds-csi ctl (pair|replicas|replicas list)( --appliance[= ][a-z0-9-]+| (-o ?|--output[= ])(json|table))*$') ||
          size(variables.words) > 2 && variables.words[0] == 'rds-csi' && variables.words[1] == 'ctl' &&
          variables.words[2] in ['status', 'pools', 'appliances', 'volumes', 'volume', 'snapshots', 'migrations', 'nodes', 'top', 'trash', 'orphans', 'hotplug'] &&
          !variables.words.exists(word, word.matches('^--(config|endpoint|ca|cert|key|log)')))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ include "rds-csi.controller" $ }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods/exec], resourceNames: {{ toJson $pods }}, verbs: [get, create, read-only]}
  - {apiGroups: [""], resources: [pods/portforward], resourceNames: {{ toJson $pods }}, verbs: [get, create]}
---
# The plugin finds the driver's namespace there.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [storage.k8s.io], resources: [csidrivers], resourceNames: [{{ include "rds-csi.driver" $ }}], verbs: [get]}
{{- range $kind := list "Role" "ClusterRole" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  {{- if eq $kind "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }}}
subjects:
  {{- toYaml $.Values.readers | nindent 2 }}
{{- end }}
{{- end }}
