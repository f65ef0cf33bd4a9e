{{- if and ((.Values.snapshots).backups).enabled (include "rds-csi.hasGroupClass" .) (eq (include "rds-csi.hasNodes" .) "true") }}
{{- $name := printf "%s-%s-velero-groups" .Release.Namespace (include "rds-csi.name" .) }}
# Velero takes the snapshots out of their group, and then deletes the group. If the snapshot controller makes the group their owner
# again in between, they are deleted with it: the backup fails, and their data stays on the server.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    objectSelector:
      matchExpressions: [{key: velero.io/backup-uid, operator: Exists}]
    resourceRules:
      - {apiGroups: [snapshot.storage.k8s.io], apiVersions: [v1], resources: [volumesnapshots], operations: [UPDATE]}
  matchConditions:
    - name: taken-here-and-without-an-owner
      expression: has(object.spec.source.persistentVolumeClaimName) && !has(oldObject.metadata.ownerReferences)
  validations:
    - expression: "!has(object.metadata.ownerReferences) || object.metadata.ownerReferences.all(owner, owner.kind != 'VolumeGroupSnapshot')"
      message: Velero has taken this snapshot out of its group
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
