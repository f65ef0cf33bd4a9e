{{- if .Values.hotplug.enabled }}
# Denies the deletion of attachment pods in use. It fails open: without an answer within 2 s the pod is deleted, and the
# node's check for use still protects the data.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: {{ include "rds-csi.webhookConfiguration" . }}
  {{- include "rds-csi.webhookMetadata" . | nindent 2 }}
webhooks:
  - name: delete.hotplug.{{ include "rds-csi.driver" . }}
    {{- include "rds-csi.webhookTarget" (dict "root" . "path" "/hotplug/delete") | nindent 4 }}
    # It annotates the pod with the start of the hold, except in dry runs.
    sideEffects: NoneOnDryRun
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE], scope: Namespaced}
    # Only deletions by KubeVirt: garbage collection, evictions and people use other accounts.
    matchConditions:
      - name: by-virt-controller
        expression: request.userInfo.username == 'system:serviceaccount:{{ .Values.hotplug.kubevirtNamespace }}:kubevirt-controller'
{{- if or .Values.hotplug.mutate (include "rds-csi.hasLinux" .) }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ include "rds-csi.webhookConfiguration" . }}
  {{- include "rds-csi.webhookMetadata" . | nindent 2 }}
webhooks:
  {{- if .Values.hotplug.mutate }}
  # Adds the volume mounts that KubeVirt omits from its attachment pods.
  - name: create.hotplug.{{ include "rds-csi.driver" . }}
    {{- include "rds-csi.webhookTarget" (dict "root" . "path" "/hotplug/create") | nindent 4 }}
    sideEffects: None
    reinvocationPolicy: IfNeeded
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
  {{- end }}
  {{- if include "rds-csi.hasLinux" . }}
  # Gives a VM whose claims were undeleted its former UUID and serial number (docs/trash.md). It changes no other VM.
  - name: identity.vm.{{ include "rds-csi.driver" . }}
    {{- include "rds-csi.webhookTarget" (dict "root" . "path" "/vm/create") | nindent 4 }}
    sideEffects: None
    rules:
      - {apiGroups: [kubevirt.io], apiVersions: [v1], resources: [virtualmachines], operations: [CREATE], scope: Namespaced}
  {{- end }}
{{- end }}
{{- end }}
