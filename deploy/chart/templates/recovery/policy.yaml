{{- if include "rds-csi.mayRecover" . }}
{{- $name := printf "%s-recovery" (include "rds-csi.controller" .) }}
{{- $driver := include "rds-csi.driver" . }}
# RBAC cannot limit a right to some pods, or to some fields of a node.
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
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, nodes/status]}
  matchConditions:
    - name: by-the-controllers
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "rds-csi.controller" . }}'
  variables:
    - {name: isPod, expression: "request.operation == 'DELETE'"}
    - {name: before, expression: dyn(oldObject)}
    - {name: after, expression: dyn(object)}
  validations:
    - message: rds-csi may delete only a pod that has a controller, and a claim or a VM
      expression: >-
        !variables.isPod || variables.before.metadata.?ownerReferences.orValue([]).exists(owner,
          owner.?controller.orValue(false) && (owner.kind in ['VirtualMachineInstance', 'Pod'] ||
            variables.before.spec.?volumes.orValue([]).exists(one, has(one.persistentVolumeClaim) || has(one.ephemeral))))
    - message: rds-csi may change only the taints and the volumesInUse of a node
      expression: >-
        variables.isPod || ['metadata', 'spec', 'status'].all(part,
          [variables.before, variables.after].all(node, node[part].all(field,
            field in ['managedFields', 'taints', 'volumesInUse'] || variables.before[part][?field] == variables.after[part][?field])))
    - message: rds-csi may set and remove only its own taint
      expression: >-
        variables.isPod ||
          variables.before.spec.?taints.orValue([]).filter(one, one.key != '{{ $driver }}/recovering' || one.effect != 'NoSchedule') ==
          variables.after.spec.?taints.orValue([]).filter(one, one.key != '{{ $driver }}/recovering' || one.effect != 'NoSchedule')
    - message: rds-csi may take only its own volumes out of use
      expression: >-
        variables.isPod ||
          variables.before.status.?volumesInUse.orValue([]).filter(one, !one.startsWith('kubernetes.io/csi/{{ $driver }}^')) ==
          variables.after.status.?volumesInUse.orValue([]).filter(one, !one.startsWith('kubernetes.io/csi/{{ $driver }}^'))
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
