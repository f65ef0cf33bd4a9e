{{/* The further pools by name, as JSON. `pools` and `appliances` are two names of one value; null removes only what its own name has. */}}
{{- define "rds-csi.namedPools" -}}
{{- $all := deepCopy (.Values.appliances | default dict) -}}
{{- range $name, $values := .Values.pools }}{{ if kindIs "map" $values -}}
  {{- $merged := get $all $name | default dict -}}
  {{- range $key, $value := $values }}{{ if not (kindIs "invalid" $value) -}}
    {{- if not (has (toJson (index $merged $key)) (list "null" (toJson $value))) -}}
      {{- fail (printf "pools.%s.%s differs from its alias appliances.%s.%s; set only one of them" $name $key $name $key) -}}
    {{- end -}}
    {{- $_ := set $merged $key (deepCopy $value) -}}
  {{- end }}{{ end -}}
  {{- $_ := set $all $name $merged -}}
{{- end }}{{ end -}}
{{ toJson $all }}
{{- end }}

{{/* All appliances as a JSON list, with the defaults of their values: first `default`, if there is one, then the others by name. */}}
{{- define "rds-csi.appliances" -}}
{{- $given := .Values.appliance | default dict -}}
{{- $default := include "rds-csi.appliance" (dict "root" . "name" "default" "section" "appliance" "given" $given "alias" .Values.rds) | fromJson -}}
{{- $all := list -}}
{{- range $name, $values := include "rds-csi.namedPools" . | fromJson -}}
  {{- if or (eq $name "default") (not (regexMatch "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$" $name)) -}}
    {{- fail (printf "appliances.%s: use a name of at most 63 lower-case letters, digits and inner hyphens, but not default, which is the name of `appliance`" $name) -}}
  {{- end -}}
  {{- /* null removes an entry of an earlier file of values. */ -}}
  {{- if kindIs "map" $values -}}
    {{- $all = append $all (include "rds-csi.appliance" (dict "root" $ "name" $name "section" (print "appliances." $name) "given" $values "default" $default) | fromJson) -}}
  {{- end -}}
{{- end -}}
{{- if or $default.managementIP $default.storageIP (not $all) }}{{ $all = prepend $all $default }}{{ end -}}
{{ toJson $all }}
{{- end }}

{{/* One entry of that list, from the values `given` in `section`. `appliance` has an `alias`; a named appliance inherits from
`default`. The defaults are here and not in values.yaml, where a default could not be told from a value that contradicts `rds`. */}}
{{- define "rds-csi.appliance" -}}
{{- $values := dict "managementIP" "" "storageIP" "" "basePath" "" "sshPort" 22 "nvmePort" 4420 "sshUser" "rds-csi"
      "secretName" "rds-csi-appliance" "nqnPrefix" "nqn.2000-02.com.mikrotik" "fenceName" "rds-csi-fence"
      "changePauseMs" 250 "allowedStorageIPs" (list) "restrictHosts" false "kind" "routeros" "address" "" "labels" (dict)
      "closed" false "pair" (dict) "topology" .root.Values.topology "exclusiveVolumePaths" .root.Values.orphans.exclusiveVolumePaths -}}
{{- with .default -}}
  {{- range $name, $value := dict "kind" "linux" "nqnPrefix" .nqnPrefix "secretName" "" "exclusiveVolumePaths" (list) -}}
    {{- $_ := set $values $name $value -}}
  {{- end -}}
{{- end -}}
{{- $given := .given -}}
{{- $alias := .alias | default dict -}}
{{- $isSet := dict -}}
{{- /* `helm upgrade --reuse-values` from 0.1.0 or 0.2.0 brings all their defaults under `rds`. Nobody has set those. */ -}}
{{- $isReused := and $alias.sshPort $alias.nvmePort $alias.sshUser $alias.secretName $alias.nqnPrefix $alias.fenceName -}}
{{- $unset := list "null" (toJson "") -}}
{{- range $name, $default := $values -}}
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
{{- $_ := set $values "managementIP" ($values.managementIP | default $values.address) -}}
{{- $_ := set $values "storageIP" ($values.storageIP | default $values.address) -}}
{{- if and (or $values.address .default) (not $isSet.allowedStorageIPs) }}{{ $_ := set $values "allowedStorageIPs" (list $values.storageIP) }}{{ end -}}
{{- if eq $values.kind "linux" }}{{ $_ := set $values "basePath" ($values.basePath | default "/volumes") }}{{ end -}}
{{- $_ := set $values "pair" (dict "servers" ($values.pair.servers | default list) "automaticTakeover" ($values.pair.automaticTakeover | default false)) -}}
{{- $_ := set $values "sshAddresses" (prepend $values.pair.servers $values.managementIP) -}}
{{- $_ := set $values "hasOwnTopology" (and $isSet.topology (not (empty (or $values.topology .root.Values.topology)))) -}}
{{- $_ := set $values "name" .name -}}
{{- $_ := set $values "section" .section -}}
{{- $_ := set $values "directory" (replace "." "/" .section) -}}
{{- /* A key with `data` is the `entry` of the chart's Secret. Any other is the entry `file` of the user's `secret`. */ -}}
{{- $keys := list -}}
{{- range $pair := list (list "rds-private-key" "privateKey") (list "rds-host-key" "hostKeys") -}}
  {{- $file := first $pair -}}
  {{- $data := get $given (last $pair) | b64enc -}}
  {{- $entry := $.default | empty | ternary $file (print $.name "." $file) -}}
  {{- $key := dict "field" (print $.section "." (last $pair)) "data" $data "entry" $entry "file" $file "secret" $values.secretName -}}
  {{- if and (eq $file "rds-private-key") (not $data) (not $values.secretName) }}{{ $key = first $.default.keys | deepCopy }}{{ end -}}
  {{- $keys = append $keys (set $key "path" (print $values.directory "/" $file)) -}}
{{- end -}}
{{ set $values "keys" $keys | toJson }}
{{- end }}

{{/* Not empty if at least one appliance is a Linux server. */}}
{{- define "rds-csi.hasLinux" -}}
{{- range include "rds-csi.appliances" . | fromJsonArray }}{{ if eq .kind "linux" }}true{{ end }}{{ end -}}
{{- end }}

{{/* The labels that each node plugin reports from its node, as a JSON list; empty unless an appliance has its own topology. */}}
{{- define "rds-csi.topologyKeys" -}}
{{- $keys := list -}}
{{- $differ := false -}}
{{- range include "rds-csi.appliances" . | fromJsonArray -}}
  {{- $keys = concat $keys (keys (.topology | default dict)) -}}
  {{- $differ = or $differ .hasOwnTopology -}}
{{- end -}}
{{- if and $differ $keys }}{{ $keys | uniq | sortAlpha | toJson }}{{ end -}}
{{- end }}

{{/* A value's section for messages: `rds` if it is given only there. The arguments are the root, the appliance and the value's name. */}}
{{- define "rds-csi.sectionOf" -}}
{{- $values := (index . 0).Values -}}
{{- $section := (index . 1).section -}}
{{- $name := index . 2 -}}
{{- if and (eq $section "appliance") (hasKey ($values.rds | default dict) $name) (not (index ($values.appliance | default dict) $name)) }}rds{{ else }}{{ $section }}{{ end -}}
{{- end }}

{{- define "rds-csi.checkAppliances" -}}
{{- $all := include "rds-csi.appliances" . | fromJsonArray -}}
{{- if gt (len $all) 64 }}{{ fail (printf "appliances: there are %d pools in all, but at most 64 are supported" (len $all)) }}{{ end -}}
{{- range $index, $appliance := $all -}}
  {{- $management := include "rds-csi.sectionOf" (list $ . "managementIP") -}}
  {{- $storage := include "rds-csi.sectionOf" (list $ . "storageIP") -}}
  {{- $path := include "rds-csi.sectionOf" (list $ . "basePath") -}}
  {{- $allowed := include "rds-csi.sectionOf" (list $ . "allowedStorageIPs") -}}
  {{- if not .managementIP }}{{ fail (print $management ".managementIP is required: the address of the server for SSH. " .section ".address sets it and storageIP at once; for a Linux server, it is in the values that `rds-csi storage-server setup` prints") }}{{ end -}}
  {{- if not .storageIP }}{{ fail (print $storage ".storageIP is required: the address of the server for NVMe/TCP. " .section ".address sets it and managementIP at once") }}{{ end -}}
  {{- if not .basePath }}{{ fail (print $path ".basePath is required on RouterOS: its directory for volume files, for example /storage-pool/kubernetes. For a Linux server, set " .section ".kind=linux instead") }}{{ end -}}
  {{- with include "rds-csi.pathMistake" .basePath }}{{ fail (print $path ".basePath: " .) }}{{ end -}}
  {{- include "rds-csi.checkAddress" (dict "name" (print .section ".address") "address" .address "port" (print .section ".sshPort or " .section ".nvmePort")) -}}
  {{- include "rds-csi.checkAddress" (dict "name" (print $management ".managementIP") "address" .managementIP "port" (print $management ".sshPort")) -}}
  {{- include "rds-csi.checkAddress" (dict "name" (print $storage ".storageIP") "address" .storageIP "port" (print $storage ".nvmePort")) -}}
  {{- range .allowedStorageIPs -}}
    {{- include "rds-csi.checkAddress" (dict "name" (print $allowed ".allowedStorageIPs") "address" . "port" (print $allowed ".nvmePort")) -}}
  {{- end -}}
  {{- include "rds-csi.checkPair" . -}}
  {{- range $other := slice $all 0 $index -}}
    {{- $isSameMachine := and (eq (lower .managementIP) (lower $appliance.managementIP)) (eq .sshPort $appliance.sshPort) -}}
    {{- if and $isSameMachine (or (eq "routeros" .kind $appliance.kind) (eq .sshUser $appliance.sshUser)) -}}
      {{- fail (printf "%s.managementIP: %s with sshPort %v is the same pool as %s; remove one of them. Only a Linux server can have a second pool, which has its own sshUser and nvmePort" $management $appliance.managementIP .sshPort .section) -}}
    {{- end -}}
    {{- if and (or .pair.servers $appliance.pair.servers) (eq .sshPort $appliance.sshPort) (eq .sshUser $appliance.sshUser) -}}
      {{- range $appliance.sshAddresses -}}
        {{- if has (lower .) (join " " $other.sshAddresses | lower | splitList " ") -}}
          {{- fail (printf "%s: %s with sshUser %s is the same pool as %s; a pair is one pool, with both servers in pair.servers" $appliance.section . $appliance.sshUser $other.section) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
    {{- if and (eq (lower .storageIP) (lower $appliance.storageIP)) (eq .nvmePort $appliance.nvmePort) -}}
      {{- fail (printf "%s.storageIP: %s with nvmePort %v is also in %s; each pool needs its own address or port" $storage $appliance.storageIP .nvmePort .section) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The argument is an appliance. */}}
{{- define "rds-csi.checkPair" -}}
{{- $name := print .section ".pair.servers" -}}
{{- with $servers := .pair.servers -}}
  {{- if ne $.kind "linux" }}{{ fail (printf "%s: only Linux servers can be a pair; set %s.kind: linux, or remove the pair" $name $.section) }}{{ end -}}
  {{- if ne (len $servers) 2 }}{{ fail (printf "%s: %d given, but a pair has two servers; list the own address of each" $name (len $servers)) }}{{ end -}}
  {{- if eq (lower (first $servers)) (lower (last $servers)) }}{{ fail (printf "%s: %s is listed twice; list the own address of each server" $name (first $servers)) }}{{ end -}}
  {{- if contains ":" $.storageIP }}{{ fail (printf "%s.address: %s is an IPv6 address, but the floating address of a pair has to be IPv4" $.section $.storageIP) }}{{ end -}}
  {{- range $server := $servers -}}
    {{- include "rds-csi.checkAddress" (dict "name" $name "address" $server "port" (print $.section ".sshPort")) -}}
    {{- range $value, $addresses := dict "address" (list $.address) "allowedStorageIPs" $.allowedStorageIPs "managementIP" (list $.managementIP) "storageIP" (list $.storageIP) -}}
      {{- if has (lower $server) (join " " $addresses | lower | splitList " ") -}}
        {{- fail (printf "%s.%s: %s is also in %s, and stays with that server after a change of the primary; use the floating address here" $.section $value $server $name) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- else -}}
  {{- if .pair.automaticTakeover }}{{ fail (printf "%s.pair.automaticTakeover: needs a pair; set %s, or remove this value" .section $name) }}{{ end -}}
{{- end -}}
{{- end }}

{{/* Refuses an upgrade that removes an appliance with volumes. */}}
{{- define "rds-csi.checkRemoval" -}}
{{- $installed := dig "data" "controller.toml" "" (lookup "v1" "ConfigMap" .Release.Namespace (include "rds-csi.controller" .)) -}}
{{- $removed := list -}}
{{- range regexFindAll "(?m)^\\[appliance(s\\.[a-z0-9-]+)?\\]$" $installed -1 -}}
  {{- $removed = append $removed (eq . "[appliance]" | ternary "default" (trimAll "[]" . | trimPrefix "appliances.")) -}}
{{- end -}}
{{- range include "rds-csi.appliances" . | fromJsonArray }}{{ $removed = without $removed .name }}{{ end -}}
{{- if $removed -}}
  {{- $driver := include "rds-csi.driver" . -}}
  {{- range (lookup "v1" "PersistentVolume" "" "").items -}}
    {{- $pool := dig "spec" "csi" "volumeAttributes" "pool" "default" . -}}
    {{- if and (eq (dig "spec" "csi" "driver" "" .) $driver) (has $pool $removed) -}}
      {{- $section := eq $pool "default" | ternary "appliance" (print "appliances." $pool) -}}
      {{- fail (printf "%s: the pool %s is missing from the values, but still has volumes, such as the PersistentVolume %s; keep it with %s.closed: true until they are moved or deleted (docs/pools.md)" $section $pool .metadata.name $section) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Refuses topology keys that would take the node plugin from a node that has it. */}}
{{- define "rds-csi.checkLabels" -}}
{{- $driver := include "rds-csi.driver" . -}}
{{- with include "rds-csi.topologyKeys" . -}}
  {{- $keys := fromJsonArray . -}}
  {{- range $node := (lookup "v1" "Node" "" "").items -}}
    {{- if contains (quote $driver) (dig "metadata" "annotations" "csi.volume.kubernetes.io/nodeid" "" $node) -}}
      {{- range $keys -}}
        {{- if not (hasKey ($node.metadata.labels | default dict) .) -}}
          {{- fail (printf "topology: node %s has no label %s, so it would lose the node plugin; give it that label, with any value (docs/pools.md)" $node.metadata.name .) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The chart's Secret with the keys that are given as values. Helm would refuse to take over the user's Secret. */}}
{{- define "rds-csi.keysSecret" -}}{{ include "rds-csi.name" . }}-appliance-keys{{- end }}

{{/* The keys of all appliances as JSON: a list of those in the chart's Secret (`given`), and one for each of the user's Secrets
(`own`). An entry that several appliances share is listed for each. */}}
{{- define "rds-csi.keySources" -}}
{{- $given := list -}}
{{- $own := dict -}}
{{- range include "rds-csi.appliances" . | fromJsonArray -}}
  {{- range .keys -}}
    {{- if .data }}{{ $given = append $given . }}{{ else }}{{ $_ := set $own .secret (append (get $own .secret | default list) .) }}{{ end -}}
  {{- end -}}
{{- end -}}
{{ toJson (dict "given" $given "own" $own) }}
{{- end }}

{{/* A source of the controllers' projected volume. The arguments are a Secret's name and its keys. */}}
{{- define "rds-csi.keySource" -}}
- secret:
    name: {{ index . 0 }}
    items:
      {{- range index . 1 }}
      - {key: {{ empty .data | ternary .file .entry }}, path: {{ .path }}}
      {{- end }}
{{- end }}

{{/* Each line is empty, a comment, or a key with the start and the length of its type, perhaps after a host's name. */}}
{{- define "rds-csi.checkHostKeys" -}}
{{- $ed25519 := "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI[A-Za-z0-9+/]{43}" -}}
{{- $rsa := "ssh-rsa AAAAB3NzaC1yc2EA([A-Za-z0-9+/=]{4}){89,}" -}}
{{- $ecdsa := "ecdsa-sha2-nistp(256|384|521) AAAAE2VjZHNh([A-Za-z0-9+/=]{4}){32,55}" -}}
{{- range $index, $line := regexSplit `\r\n?|\n` .text -1 -}}
  {{- $words := regexReplaceAll `[\s\pZ\x{feff}]+` $line " " | trim -}}
  {{- if not (regexMatch (printf `^($|#|([^@ ]\S* )?(%s|%s|%s)( |$))` $ed25519 $rsa $ecdsa) $words) -}}
    {{- fail (printf "%s: line %d is not a whole host key (ed25519, ECDSA, or RSA of at least 2048 bits); give the server's own keys, as `rds-csi storage-server setup` or ssh-keyscan prints them" $.field (add1 $index)) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The messages never contain a key. */}}
{{- define "rds-csi.checkKeys" -}}
{{- $installed := (lookup "v1" "Secret" .Release.Namespace (include "rds-csi.keysSecret" .)).data | default dict -}}
{{- range $appliance := include "rds-csi.appliances" . | fromJsonArray -}}
{{- range .keys -}}
  {{- $text := b64dec .data -}}
  {{- if contains "\x00" $text }}{{ fail (print .field ": the file is UTF-16 or binary; save it as UTF-8") }}{{ end -}}
  {{- if and $text (eq .file "rds-private-key") -}}
    {{- if not (regexMatch "-----BEGIN [A-Z ]*PRIVATE KEY" $text) }}{{ fail (print .field " is not a private key; use --set-file, not --set, with the file whose name does not end in .pub") }}{{ end -}}
    {{- if not (regexMatch "-----END [A-Z ]*PRIVATE KEY" $text) }}{{ fail (print .field " is cut off: its END line is missing; give the whole file with --set-file") }}{{ end -}}
    {{- /* OpenSSH's format begins with its name, the cipher, and the key's type. */ -}}
    {{- $body := regexReplaceAll "\\s" $text "" -}}
    {{- $start := "b3BlbnNzaC1rZXktdjEAAAAA" -}}
    {{- $remedy := "create a key with `ssh-keygen -t ed25519 -N '' -f rds-csi`, and give rds-csi.pub to the server" -}}
    {{- if or (regexMatch "BEGIN ENCRYPTED|Proc-Type: 4,ENCRYPTED" $text) (and (contains $start $body) (not (contains (print $start "BG5vbmU") $body))) }}{{ fail (print .field " has a passphrase, which the driver cannot enter; " $remedy) }}{{ end -}}
    {{- if regexMatch (print "BEGINRSA|" $start "BG5vbmUAAAAEbm9uZQAAAAAAAAABAA....AAAAdzc2gtcn|-----MII[A-Za-z0-9+/]{3}IBADANBgkqhkiG9w0BAQEF") $body }}{{ fail (print .field " is an RSA key, which the driver refuses; " $remedy) }}{{ end -}}
  {{- else if $text -}}
    {{- if contains "PRIVATE KEY" $text }}{{ fail (print .field " has a private key; give the server's public host keys, as ssh-keyscan prints them") }}{{ end -}}
    {{- if not (regexMatch "\\sAAAA" $text) }}{{ fail (print .field " has no key; give lines such as `ssh-ed25519 AAAA...`, or a file of them with --set-file") }}{{ end -}}
    {{- include "rds-csi.checkHostKeys" (dict "field" .field "text" $text) -}}
  {{- else if not .secret -}}
    {{- fail (printf "%s is required: the server's host keys, as ssh-keyscan prints them; or name a Secret with rds-host-key and rds-private-key in %s.secretName" .field $appliance.section) -}}
  {{- /* An upgrade that forgets --set-file would take the key away from the running controllers. */ -}}
  {{- else if and (get $installed .entry) (not (dig "data" .file "" (lookup "v1" "Secret" $.Release.Namespace .secret))) -}}
    {{- fail (printf "%s was set before and is missing now; set it again, upgrade with --reset-then-reuse-values, or first create the Secret %s with %s" .field .secret .file) -}}
  {{- end -}}
{{- end -}}
{{- /* Here the shared key would take the place of the forgotten one. */ -}}
{{- if and (not .secretName) (get $installed (print .name ".rds-private-key")) (not (hasKey (get (include "rds-csi.namedPools" $ | fromJson) .name) "privateKey")) -}}
  {{- fail (printf "%s.privateKey was set before and is missing now; set it again, upgrade with --reset-then-reuse-values, or set it to \"\" to use the private key of `appliance`" .section) -}}
{{- end -}}
{{- end -}}
{{- end }}
