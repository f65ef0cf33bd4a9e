apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "rds-csi.controller" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
---
# For the driver itself. Without these rights it works, but has less information for its decisions.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "rds-csi.controller" . }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [namespaces, nodes, persistentvolumes, persistentvolumeclaims, pods]
    verbs: [list, watch]
  - apiGroups: [kubevirt.io]
    resources: [virtualmachineinstances, virtualmachineinstancemigrations, kubevirts]
    verbs: [list, watch]
  {{- if include "rds-csi.hasLinux" . }}
  # For the trash and the lists: the identities of VMs, and the names of snapshots.
  - apiGroups: [kubevirt.io]
    resources: [virtualmachines]
    verbs: [list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotcontents]
    verbs: [list, watch]
  - apiGroups: [snapshot.kubevirt.io]
    resources: [virtualmachinesnapshots]
    verbs: [list, watch]
  # For the annotations that keep a claim's details until its volume is deleted.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [patch]
  {{- end }}
  {{- if include "rds-csi.topologyKeys" . }}
  # The labels that a node plugin reports as its topology.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  {{- end }}
  # Events on claims, which are in any namespace.
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  # Verifies the tokens of node plugins.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  {{- if .Values.hotplug.enabled }}
  # For the annotation with the start of a hold. Not on pods themselves: that would allow a change of their images.
  - apiGroups: [""]
    resources: [pods/status]
    verbs: [patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "rds-csi.controller" . }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ include "rds-csi.controller" . }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "rds-csi.controller" . }}, namespace: {{ .Release.Namespace }}}
---
# For the sidecars. They leave VolumeAttributesClasses alone in a cluster without that API.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "rds-csi.controller" . }}-sidecars
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  # The provisioner creates and deletes them; the attacher patches finalizers, and the resizer sizes.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  # The provisioner removes the selected node from a claim that cannot be provisioned there.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  {{- if include "rds-csi.hasLinux" . }}
  # The provisioner protects the source of a restore with a finalizer.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  {{- end }}
  {{- if include "rds-csi.hasSnapshots" . }}
  {{- range $group, $kind := dict "snapshot" "volumesnapshot" "groupsnapshot" "volumegroupsnapshot" }}
  - apiGroups: [{{ $group }}.storage.k8s.io]
    resources: [{{ $kind }}classes]
    verbs: [get, list, watch]
  - apiGroups: [{{ $group }}.storage.k8s.io]
    resources: [{{ $kind }}contents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [{{ $group }}.storage.k8s.io]
    resources: [{{ $kind }}contents/status]
    verbs: [update, patch]
  {{- end }}
  {{- end }}
  {{- if include "rds-csi.listsBlocks" . }}
  # Whether a backup tool may read the VolumeSnapshots that it asks about.
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  # It has the audience of the tools' tokens. The sidecar v1.0.0 has a flag for that, but ignores it.
  - apiGroups: [cbt.storage.k8s.io]
    resources: [snapshotmetadataservices]
    resourceNames: [{{ include "rds-csi.driver" . }}]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "rds-csi.controller" . }}-sidecars
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ include "rds-csi.controller" . }}-sidecars}
subjects:
  - {kind: ServiceAccount, name: {{ include "rds-csi.controller" . }}, namespace: {{ .Release.Namespace }}}
---
# Leases of the sidecars' leader election, and the free space that the provisioner publishes.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "rds-csi.controller" . }}-sidecars
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
  {{- if eq (include "rds-csi.capacity" .) "true" }}
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, patch, delete]
  # To find the StatefulSet of its own pod, which owns the published capacity.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "rds-csi.controller" . }}-sidecars
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "rds-csi.controller" . }}-sidecars}
subjects:
  - {kind: ServiceAccount, name: {{ include "rds-csi.controller" . }}, namespace: {{ .Release.Namespace }}}
