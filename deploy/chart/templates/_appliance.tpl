{{/* The values of `appliance` as JSON, with their defaults. Each may also be given under `rds`. The defaults are here and not
in values.yaml, where a default could not be told from a value that contradicts `rds`. */}}
{{- define "rds-csi.appliance" -}}
{{- $values := dict "managementIP" "" "storageIP" "" "basePath" "" "sshPort" 22 "nvmePort" 4420 "sshUser" "rds-csi"
      "secretName" "rds-csi-appliance" "nqnPrefix" "nqn.2000-02.com.mikrotik" "fenceName" "rds-csi-fence"
      "changePauseMs" 250 "allowedStorageIPs" (list) "restrictHosts" false -}}
{{- $given := .Values.appliance | default dict -}}
{{- $alias := .Values.rds | default dict -}}
{{- /* `helm upgrade --reuse-values` from 0.1.0 or 0.2.0 brings all their defaults under `rds`. Nobody has set those. */ -}}
{{- $isReused := and $alias.sshPort $alias.nvmePort $alias.sshUser $alias.secretName $alias.nqnPrefix $alias.fenceName -}}
{{- $unset := list "null" (toJson "") -}}
{{- range $name, $default := deepCopy $values -}}
  {{- $value := toJson (index $given $name) -}}
  {{- $other := toJson (index $alias $name) -}}
  {{- $hasOther := not (or (has $other $unset) (and $isReused (eq $other (toJson $default)))) -}}
  {{- if not (has $value $unset) -}}
    {{- if and $hasOther (ne $value $other) -}}
      {{- fail (printf "appliance.%s is %s, but its alias rds.%s is %s; set only one of them, or both to the same value" $name $value $name $other) -}}
    {{- end -}}
    {{- $_ := set $values $name (index $given $name) -}}
  {{- else if $hasOther -}}
    {{- $_ := set $values $name (index $alias $name) -}}
  {{- end -}}
{{- end -}}
{{ toJson $values }}
{{- end }}

{{/* For messages: `rds` if a value is given only there, or else `appliance`. The arguments are the root and the value's name. */}}
{{- define "rds-csi.sectionOf" -}}
{{- $values := (index . 0).Values -}}
{{- $name := index . 1 -}}
{{- if and (hasKey ($values.rds | default dict) $name) (not (index ($values.appliance | default dict) $name)) }}rds{{ else }}appliance{{ end -}}
{{- end }}

{{- define "rds-csi.checkAppliance" -}}
{{- $appliance := include "rds-csi.appliance" . | fromJson -}}
{{- $management := include "rds-csi.sectionOf" (list . "managementIP") -}}
{{- $storage := include "rds-csi.sectionOf" (list . "storageIP") -}}
{{- $path := include "rds-csi.sectionOf" (list . "basePath") -}}
{{- $allowed := include "rds-csi.sectionOf" (list . "allowedStorageIPs") -}}
{{- if not $appliance.managementIP }}{{ fail (print $management ".managementIP is required: the address of the appliance for SSH") }}{{ end -}}
{{- if not $appliance.storageIP }}{{ fail (print $storage ".storageIP is required: the address of the appliance for NVMe/TCP") }}{{ end -}}
{{- if not $appliance.basePath }}{{ fail (print $path ".basePath is required: the appliance's directory for volume files, for example /storage-pool/kubernetes") }}{{ end -}}
{{- include "rds-csi.checkAddress" (dict "name" (print $management ".managementIP") "address" $appliance.managementIP "port" (print $management ".sshPort")) -}}
{{- include "rds-csi.checkAddress" (dict "name" (print $storage ".storageIP") "address" $appliance.storageIP "port" (print $storage ".nvmePort")) -}}
{{- range $appliance.allowedStorageIPs -}}
{{- include "rds-csi.checkAddress" (dict "name" (print $allowed ".allowedStorageIPs") "address" . "port" (print $allowed ".nvmePort")) -}}
{{- end -}}
{{- end }}
