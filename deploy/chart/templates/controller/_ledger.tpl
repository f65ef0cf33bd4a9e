{{/* The class in the ledgers' claims; empty with raftData.hostPath. With raftData.nodes it is only a name, which keeps the
cluster's default class away: each volume is reserved for its claim. */}}
{{- define "rds-csi.ledgerClass" -}}
{{- if .Values.raftData.nodes }}{{ include "rds-csi.name" . }}-ledger{{ else }}{{ .Values.raftData.storageClassName }}{{ end -}}
{{- end }}

{{/* `helm upgrade --reuse-values` from a release leaves it unset. */}}
{{- define "rds-csi.ledgerDirectory" -}}{{ .Values.raftData.directory | default "/var/lib/rds-csi" }}{{- end }}

{{/* The name of a replica's PersistentVolume. A volume cannot move, so another node gets another name. */}}
{{- define "rds-csi.ledgerVolume" -}}
{{ printf "%s-%d-%s" (include "rds-csi.ledgerClass" .root) .index (.node | lower | replace "_" "-") | trunc 253 | trimAll "-." }}
{{- end }}

{{/* `kubectl rds replace-controller` notes the new node on the former one's volume, so the values may be changed later. */}}
{{- define "rds-csi.presentNode" -}}
{{- $node := .node -}}
{{- range until 8 -}}
  {{- $volume := lookup "v1" "PersistentVolume" "" (include "rds-csi.ledgerVolume" (dict "root" $.root "index" $.index "node" $node)) -}}
  {{- $node = dig "metadata" "annotations" "rds.csi.srvlab.io/replaced-by" $node $volume -}}
{{- end -}}
{{- $node -}}
{{- end }}

{{/* The label kubernetes.io/hostname of a node that is given by its name or by that label. A volume's affinity cannot use the
name: Kubernetes ignores matchFields there. If Helm sees no nodes, as in `helm template`, the entry is taken as the label. */}}
{{- define "rds-csi.hostnameOf" -}}
{{- $label := "kubernetes.io/hostname" -}}
{{- $found := lookup "v1" "Node" "" .node -}}
{{- $names := list -}}
{{- if not $found -}}
  {{- range (lookup "v1" "Node" "" "").items -}}
    {{- $names = append $names .metadata.name -}}
    {{- if eq (dig "metadata" "labels" $label "" .) $.node }}{{ $found = . }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- if $found -}}
  {{- range $key, $value := .root.Values.controller.nodeSelector -}}
    {{- if ne (dig "metadata" "labels" $key "\x00" $found) $value }}{{ fail (printf "raftData.nodes: %s lacks the label %s=%s of controller.nodeSelector; label the node, or name another one" $.node $key $value) }}{{ end -}}
  {{- end -}}
  {{- dig "metadata" "labels" $label "" $found | required (printf "raftData.nodes: %s lacks the label %s; label the node, or name another one" .node $label) -}}
{{- else if $names -}}
  {{- fail (printf "raftData.nodes: %s is not a node of this cluster; `kubectl get nodes` lists them: %s" .node (join ", " $names | abbrev 300)) -}}
{{- else -}}
  {{- .node -}}
{{- end -}}
{{- end }}

{{/* Refuses a list with which a replica would not get the volume that it has in the cluster. */}}
{{- define "rds-csi.checkLedgerVolume" -}}
{{- range $index := until (len .root.Values.raftData.nodes) -}}
  {{- $name := include "rds-csi.ledgerVolume" (dict "root" $.root "index" $index "node" $.node) -}}
  {{- $volume := lookup "v1" "PersistentVolume" "" $name -}}
  {{- if and $volume (ne $index $.index) -}}
    {{- fail (printf "raftData.nodes: %s has the ledger of controller %d, but is now listed for controller %d; keep the order of the list. If that ledger is no longer used: kubectl delete pv %s" $.node $index $.index $name) -}}
  {{- else if eq (dig "status" "phase" "" $volume) "Released" -}}
    {{- fail (printf "raftData.nodes: the claim of the ledger on %s was deleted, and Kubernetes does not bind its volume again. Run `kubectl delete pv %s`, which keeps the data on the node, and retry; `kubectl get pv` shows whether others are Released too" $.node $name) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{- define "rds-csi.checkLedger" -}}
{{- $data := .Values.raftData -}}
{{- $given := list -}}
{{- range list "nodes" "storageClassName" "hostPath" }}{{ if get $data . }}{{ $given = append $given . }}{{ end }}{{ end -}}
{{- if gt (len $given) 1 }}{{ fail (printf "raftData: %s and %s are both set; set only one of them" (index $given 0) (index $given 1)) }}{{ end -}}
{{- if not $given }}{{ fail "raftData.nodes or raftData.storageClassName is required: a node for each replica's ledger, as in --set 'raftData.nodes={node-a,node-b,node-c}', or a class of local volumes" }}{{ end -}}
{{- if and $data.hostPath (not .Values.controller.nodeSelector) }}{{ fail "raftData.hostPath: set controller.nodeSelector to exactly as many nodes as there are replicas; a replica that is scheduled to another node loses its data" }}{{ end -}}
{{- if and .Values.openshift (not $data.storageClassName) }}{{ fail (printf "raftData.%s: on OpenShift the controllers may not write to a directory of the host; set raftData.storageClassName to a class of local volumes" (first $given)) }}{{ end -}}
{{- $own := list -}}
{{- range include "rds-csi.classes" . | fromJsonArray }}{{ $own = append $own .name }}{{ end -}}
{{- with $data.storageClassName -}}
{{- if eq (dig "provisioner" "" (lookup "storage.k8s.io/v1" "StorageClass" "" .)) (include "rds-csi.driver" $) }}{{ $own = append $own . }}{{ end -}}
{{- end -}}
{{- $class := include "rds-csi.ledgerClass" . -}}
{{- if has $class $own }}{{ fail (printf "raftData.storageClassName: %s is a class of this driver, whose controllers would wait for their own volumes; use a class of local volumes" $class) }}{{ end -}}
{{- if and $data.nodes (ne (len $data.nodes) (int $.Values.controller.replicas)) -}}
{{- fail (printf "raftData.nodes: %d given, but controller.replicas is %d; name one node for each replica. controller.replicas=1 runs on one node, and tolerates no failure" (len $data.nodes) (int $.Values.controller.replicas)) -}}
{{- end -}}
{{- end }}
