{{/* The values of `appliance` as JSON, with their defaults. Each may also be given under `rds`. The defaults are here and not
in values.yaml, where a default could not be told from a value that contradicts `rds`. */}}
{{- define "rds-csi.appliance" -}}
{{- $values := dict "managementIP" "" "storageIP" "" "basePath" "" "sshPort" 22 "nvmePort" 4420 "sshUser" "rds-csi"
      "secretName" "rds-csi-appliance" "nqnPrefix" "nqn.2000-02.com.mikrotik" "fenceName" "rds-csi-fence"
      "changePauseMs" 250 "allowedStorageIPs" (list) "restrictHosts" false -}}
{{- $given := .Values.appliance | default dict -}}
{{- $alias := .Values.rds | default dict -}}
{{- $isSet := dict -}}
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
  {{- $_ := set $isSet $name (or $hasOther (not (has $value $unset))) -}}
{{- end -}}
{{- with $given.address -}}
  {{- $_ := set $values "managementIP" ($values.managementIP | default .) -}}
  {{- $_ := set $values "storageIP" ($values.storageIP | default .) -}}
  {{- if not $isSet.allowedStorageIPs }}{{ $_ := set $values "allowedStorageIPs" (list $values.storageIP) }}{{ end -}}
{{- end -}}
{{- if include "rds-csi.isLinux" . }}{{ $_ := set $values "basePath" ($values.basePath | default "/volumes") }}{{ end -}}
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
{{- if not $appliance.managementIP }}{{ fail (print $management ".managementIP is required: the address of the appliance for SSH. appliance.address sets it and storageIP at once; for a Linux server, it is in the values that `rds-csi storage-server setup` prints") }}{{ end -}}
{{- if not $appliance.storageIP }}{{ fail (print $storage ".storageIP is required: the address of the appliance for NVMe/TCP. appliance.address sets it and managementIP at once") }}{{ end -}}
{{- if not $appliance.basePath }}{{ fail (print $path ".basePath is required: the appliance's directory for volume files, for example /storage-pool/kubernetes") }}{{ end -}}
{{- include "rds-csi.checkAddress" (dict "name" "appliance.address" "address" ((.Values.appliance).address | default "") "port" "appliance.sshPort or appliance.nvmePort") -}}
{{- include "rds-csi.checkAddress" (dict "name" (print $management ".managementIP") "address" $appliance.managementIP "port" (print $management ".sshPort")) -}}
{{- include "rds-csi.checkAddress" (dict "name" (print $storage ".storageIP") "address" $appliance.storageIP "port" (print $storage ".nvmePort")) -}}
{{- range $appliance.allowedStorageIPs -}}
{{- include "rds-csi.checkAddress" (dict "name" (print $allowed ".allowedStorageIPs") "address" . "port" (print $allowed ".nvmePort")) -}}
{{- end -}}
{{- end }}

{{/* The chart's Secret with the keys that are given as values. Helm would refuse to take over the user's Secret. */}}
{{- define "rds-csi.keysSecret" -}}{{ include "rds-csi.name" . }}-appliance-keys{{- end }}

{{/* The entries of a Secret that the controllers need, each with its value in `appliance`. */}}
{{- define "rds-csi.keyEntries" -}}
- {entry: rds-private-key, value: privateKey}
- {entry: rds-host-key, value: hostKeys}
{{- end }}

{{/* The entries that the chart's Secret has (`given`), and those that the user's Secret has to have (`own`), as JSON. */}}
{{- define "rds-csi.keySources" -}}
{{- $sources := dict "given" (list) "own" (list) -}}
{{- range include "rds-csi.keyEntries" . | fromYamlArray -}}
  {{- $source := ternary "own" "given" (empty (get ($.Values.appliance | default dict) .value)) -}}
  {{- $_ := set $sources $source (append (get $sources $source) .) -}}
{{- end -}}
{{ toJson $sources }}
{{- end }}

{{/* The messages never contain a key. */}}
{{- define "rds-csi.checkKeys" -}}
{{- $key := (.Values.appliance).privateKey | default "" -}}
{{- $hostKeys := (.Values.appliance).hostKeys | default "" -}}
{{- range $name, $text := dict "privateKey" $key "hostKeys" $hostKeys -}}
  {{- if contains "\x00" $text }}{{ fail (printf "appliance.%s: the file is UTF-16 or binary; save it as UTF-8" $name) }}{{ end -}}
{{- end -}}
{{- if and $key (not (regexMatch "-----BEGIN [A-Z ]*PRIVATE KEY" $key)) }}{{ fail "appliance.privateKey is not a private key; use --set-file, not --set, with the file whose name does not end in .pub" }}{{ end -}}
{{- if and $key (not (regexMatch "-----END [A-Z ]*PRIVATE KEY" $key)) }}{{ fail "appliance.privateKey is cut off: its END line is missing; give the whole file with --set-file" }}{{ end -}}
{{- if contains "PRIVATE KEY" $hostKeys }}{{ fail "appliance.hostKeys has a private key; give the appliance's public host keys, as ssh-keyscan prints them" }}{{ end -}}
{{- if and $hostKeys (not (regexMatch "\\sAAAA" $hostKeys)) }}{{ fail "appliance.hostKeys has no key; give lines such as `ssh-ed25519 AAAA...`, or a file of them with --set-file" }}{{ end -}}
{{- /* An upgrade that forgets --set-file would take the key away from the running controllers. */ -}}
{{- $secretName := (include "rds-csi.appliance" . | fromJson).secretName -}}
{{- range (include "rds-csi.keySources" . | fromJson).own -}}
  {{- if dig "data" .entry "" (lookup "v1" "Secret" $.Release.Namespace (include "rds-csi.keysSecret" $)) -}}
    {{- if not (dig "data" .entry "" (lookup "v1" "Secret" $.Release.Namespace $secretName)) -}}
      {{- fail (printf "appliance.%s was set before and is missing now; set it again, upgrade with --reset-then-reuse-values, or first create the Secret %s with %s" .value $secretName .entry) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}
