{{- if .Values.hotplug.enabled }}
{{- $name := printf "%s-holds" (include "rds-csi.controller" .) }}
{{- $driver := include "rds-csi.driver" . }}
# The right to patch pods/status also covers the labels, finalizers, phase and addresses of every pod.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}
  matchConditions:
    - name: by-the-controllers
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "rds-csi.controller" . }}'
  variables:
    - {name: before, expression: dyn(oldObject)}
    - {name: after, expression: dyn(object)}
  validations:
    - message: rds-csi may change only attachment pods
      expression: variables.before.metadata.?labels[?'kubevirt.io'].orValue('') == 'hotplug-disk'
    - message: rds-csi may change only the annotations of a pod
      expression: >-
        ['metadata', 'status'].all(part, [variables.before, variables.after].all(pod, pod[part].all(field,
          field in ['annotations', 'managedFields'] || variables.before[part][?field] == variables.after[part][?field])))
    - message: rds-csi may change only the annotations of a hold
      expression: >-
        [variables.before, variables.after].all(pod, pod.metadata.?annotations.orValue({}).all(key,
          key in ['{{ $driver }}/held-since', '{{ $driver }}/held-first'] ||
            variables.before.metadata.?annotations[?key] == variables.after.metadata.?annotations[?key]))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
