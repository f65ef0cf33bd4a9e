{{/* The name of the class for the temporary claims of backup programs; empty if there is none. It sorts after the usual names, as
CDI restores some snapshots into the driver's first class by name. */}}
{{- define "rds-csi.temporaryClass" -}}
{{- if ((.Values.snapshots).backups).enabled }}temporary-{{ .Values.snapshots.backups.className }}{{ end -}}
{{- end }}

{{/* The user's StorageClasses as a JSON list: those of `storageClasses`, as `classes` changes, removes or adds them by name. */}}
{{- define "rds-csi.givenClasses" -}}
{{- $byName := deepCopy (.Values.classes | default dict) -}}
{{- $all := list -}}
{{- range .Values.storageClasses -}}
  {{- $all = append $all (mergeOverwrite (deepCopy .) (get $byName .name | default dict)) -}}
  {{- $_ := unset $byName .name -}}
{{- end -}}
{{- range $name, $values := $byName -}}
  {{- if eq (toJson $values) `{"enabled":false}` }}{{ fail (printf "classes.%s: storageClasses has no such class to turn off; correct the name, or set classes.%s=null" $name $name) }}{{ end -}}
  {{- if kindIs "map" $values }}{{ $all = append $all (set $values "name" $name) }}{{ end -}}
{{- end -}}
{{- range $class := $all }}{{ range $key, $value := .parameters }}{{ if kindIs "invalid" $value }}{{ $_ := unset $class.parameters $key }}{{ end }}{{ end }}{{ end -}}
{{- $enabled := list -}}
{{- range $all }}{{ if ne (toJson .enabled) "false" }}{{ $enabled = append $enabled . }}{{ end }}{{ end -}}
{{ toJson $enabled }}
{{- end }}

{{/* All StorageClasses as a JSON list. The temporary one binds at once, so that the scheduler does not look for room. It needs no
parameters, as a read-only restore follows its source. An entry of storageClasses with its name takes its place. */}}
{{- define "rds-csi.classes" -}}
{{- $all := include "rds-csi.givenClasses" . | fromJsonArray -}}
{{- $temporary := include "rds-csi.temporaryClass" . -}}
{{- range $all }}{{ if eq .name $temporary }}{{ $temporary = "" }}{{ end }}{{ end -}}
{{- with $temporary }}{{ $all = append $all (dict "name" . "volumeBindingMode" "Immediate" "followsSource" true) }}{{ end -}}
{{- range $all -}}
  {{- $annotations := deepCopy ($.Values.classAnnotations | default dict) -}}
  {{- if .isDefault }}{{ $_ := unset $annotations "storageclass.kubernetes.io/is-default-class" }}{{ end -}}
  {{- range $key, $value := .annotations }}{{ $_ := set $annotations $key $value }}{{ end -}}
  {{- $_ := set . "annotations" $annotations -}}
{{- end -}}
{{ toJson $all }}
{{- end }}

{{/* Refuses the classes in which every claim would be refused, all in one message. A class that the cluster has with the same
parameters does not stop an upgrade: they cannot be changed, and its old volumes work. */}}
{{- define "rds-csi.checkClasses" -}}
{{- $appliances := include "rds-csi.appliances" . | fromJsonArray -}}
{{- $rules := .Files.Get "parameters.yaml" | fromYaml -}}
{{- $found := list -}}
{{- range $class := include "rds-csi.givenClasses" . | fromJsonArray -}}
  {{- $choice := include "rds-csi.poolsOf" (list $appliances .) | fromJson -}}
  {{- $mistakes := $choice.mistakes -}}
  {{- $pools := list -}}
  {{- range $appliances }}{{ if has .name $choice.pools }}{{ $pools = append $pools . }}{{ end }}{{ end -}}
  {{- range $key, $value := .parameters -}}
    {{- $one := dict "key" $key "value" $value "all" $class.parameters "pools" $pools "rules" $rules -}}
    {{- with include "rds-csi.parameterMistake" $one | default (include "rds-csi.parameterConflict" $one) -}}
      {{- $installed := lookup "storage.k8s.io/v1" "StorageClass" "" $class.name -}}
      {{- if ne (toJson $installed.parameters) (toJson $class.parameters) }}{{ $mistakes = append $mistakes (print $key ": " .) }}{{ end -}}
    {{- end -}}
  {{- end -}}
  {{- range $mistakes }}{{ $found = append $found (printf "storageClasses: %s: %s" $class.name .) }}{{ end -}}
{{- end -}}
{{- with $found }}{{ fail (join "\n" .) }}{{ end -}}
{{- end }}

{{/* What is wrong with one parameter by itself; empty if nothing is. */}}
{{- define "rds-csi.parameterMistake" -}}
{{- $range := get .rules.numbers .key -}}
{{- $words := get .rules.words .key -}}
{{- if $range -}}
  {{- $least := int (first $range) -}}
  {{- $most := int (last $range) -}}
  {{- if not (and (regexMatch (ternary "^-?[0-9]+$" "^[0-9]+$" (lt $least 0)) .value) (le $least (atoi .value)) (le (atoi .value) $most)) -}}
    is {{ quote .value }}, not a whole number from {{ $least }} to {{ $most }}
  {{- end -}}
{{- else if hasKey .rules.rates .key -}}
  {{- $allowed := get .rules.rates .key -}}
  {{- $number := regexFind "^[0-9.]*([eE][0-9]+$)?" .value -}}
  {{- $unit := trimPrefix $number .value -}}
  {{- $long := regexReplaceAll "^ +" $unit "" | lower -}}
  {{- $rate := mulf (float64 $number) (get .rules.units (gt (len $long) 1 | ternary $long $unit) | float64) | floor -}}
  {{- if and (ne .value "unlimited") (or (lt $rate (float64 (first $allowed))) (gt $rate (float64 (index $allowed 1)))) -}}
    is {{ quote .value }}; use unlimited, or {{ last $allowed }} as a number, alone or with a unit such as k, M, Mi or MiB
  {{- end -}}
{{- else if $words -}}
  {{- if not (has .value $words) }}is {{ quote .value }}; use "{{ compact $words | join `" or "` }}"{{ end -}}
{{- else if eq .key "volumePath" -}}
  {{- include "rds-csi.pathMistake" .value -}}
{{- else if eq .key "nvmeAddress" -}}
  {{- include "rds-csi.addressMistake" (dict "address" .value "port" "nvmePort") -}}
{{- else if hasPrefix "csi.storage.k8s.io/" .key -}}
  {{- if not (regexMatch "^[^/]+/(fstype|[a-z-]*secret-name(space)?)$" .key) -}}
    is not a parameter of the provisioner, which has only fstype and the names of Secrets with this prefix
  {{- end -}}
{{- else if not (has .key (concat .rules.others .rules.ignored)) -}}
  is not a parameter; parameters are {{ keys .rules.numbers .rules.rates .rules.words | concat .rules.others | sortAlpha | join ", " }}
{{- end -}}
{{- end }}

{{/* Why a parameter does not fit the others (`all`) or the class's `pools`; empty if it does. */}}
{{- define "rds-csi.parameterConflict" -}}
{{- if and (eq .key "trimIntervalSeconds") (atoi .value) (eq (get .all "preallocated") "true") -}}
  a trim would undo the preallocation; remove this parameter or preallocated
{{- else if and (eq .key "csi.storage.k8s.io/fstype") (hasKey .all "fsType") -}}
  the provisioner refuses it together with fsType; remove one of them
{{- else if and (eq .key "preallocated") (eq .value "true") .pools -}}
  {{- $kinds := list -}}
  {{- range .pools }}{{ $kinds = append $kinds .kind }}{{ end -}}
  {{- if not (has "linux" $kinds) }}needs a Linux server, and the class has only RouterOS{{ end -}}
{{- else if and (eq .key "nvmeAddress") (eq (len .pools) 1) -}}
  {{- $pool := first .pools -}}
  {{- if and $pool.allowedStorageIPs (ne .value $pool.storageIP) (not (has .value $pool.allowedStorageIPs)) -}}
    {{ .value }} is neither {{ $pool.storageIP }} nor in {{ $pool.section }}.allowedStorageIPs; add it there
  {{- end -}}
{{- else if and (eq .key "mkfsOptions") .value -}}
  {{- /* The provisioner's key applies only to claims with a file system. The options have to fit one kind of claim. */ -}}
  {{- $ofBlocks := get .all "fsType" | default "ext4" -}}
  {{- $ofFiles := get .all "csi.storage.k8s.io/fstype" | eq "xfs" | ternary "xfs" $ofBlocks -}}
  {{- if and (hasKey .rules.mkfs $ofBlocks) (include "rds-csi.mkfsMistake" (list . $ofBlocks)) -}}
    {{- include "rds-csi.mkfsMistake" (list . $ofFiles) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The first mistake in mkfsOptions. The arguments are the parameter and the file system. */}}
{{- define "rds-csi.mkfsMistake" -}}
{{- $text := (first .).value -}}
{{- $tool := print "mkfs." (last .) -}}
{{- $allowed := get (first .).rules.mkfs (last .) -}}
{{- $words := splitList " " $text | compact -}}
{{- $found := list -}}
{{- if or (not (regexMatch "^[A-Za-z0-9 _.,=:^-]+$" $text)) (contains ".." $text) (not $words) (gt (len $words) 32) (gt (len $text) 512) -}}
  {{- $found = list "must be 1 to 32 words of letters, digits and -_.,=:^ in at most 512 bytes, without '..'" -}}
{{- end -}}
{{- /* An option whose value is the next word. */ -}}
{{- $open := "" -}}
{{- range $words -}}
  {{- $word := print $open . -}}
  {{- $open = "" -}}
  {{- $option := trunc 2 $word -}}
  {{- $value := trimPrefix $option $word -}}
  {{- $takes := get $allowed $option -}}
  {{- $name := printf `\^?(%s)(=[^,]*)?` (replace " " "|" $takes) -}}
  {{- $pattern := get (dict "no value" "^$" "a number" "^[0-9][A-Za-z0-9.]*$") $takes | default (printf "^%s(,%s)*$" $name $name) -}}
  {{- if not $takes -}}
    {{- $found = append $found (printf "%q is not an allowed option of %s; allowed are %s" $word $tool (keys $allowed | sortAlpha | join " ")) -}}
  {{- else if and (not $value) (ne $takes "no value") -}}
    {{- $open = $option -}}
  {{- else if not (regexMatch $pattern $value) -}}
    {{- $found = append $found (printf "%s of %s must not have the value %q; allowed is %s" $option $tool $value $takes) -}}
  {{- end -}}
{{- end -}}
{{- with $open }}{{ $found = append $found (printf "%s of %s needs a value" . $tool) }}{{ end -}}
{{- with $found }}{{ first . }}{{ end -}}
{{- end }}

{{/* As JSON: the names of the `pools` that a StorageClass may use, and the `mistakes` in that choice.
The arguments are the appliances and the class. */}}
{{- define "rds-csi.poolsOf" -}}
{{- $all := index . 0 -}}
{{- $found := list -}}
{{- $parameters := (index . 1).parameters | default dict -}}
{{- $names := list -}}
{{- range $all }}{{ $names = append $names .name }}{{ end -}}
{{- $pools := has "default" $names | ternary (list "default") $names -}}
{{- $selector := get $parameters "poolSelector" | trim -}}
{{- if get $parameters "pools" | trim -}}
  {{- if $selector }}{{ $found = append $found "pools and poolSelector are both set; remove one of them" }}{{ end -}}
  {{- $pools = regexSplit "\\s*,\\s*" (trim $parameters.pools) -1 | uniq -}}
  {{- range $pools -}}
    {{- if not (has . $names) }}{{ $found = append $found (printf "pools: there is no pool %q; use any of %s" . (join ", " $names)) }}{{ end -}}
  {{- end -}}
{{- else if $selector -}}
  {{- $pools = $names -}}
  {{- $wanted := dict -}}
  {{- range splitList "," $selector -}}
    {{- $term := regexSplit "\\s*=\\s*" (trim .) -1 -}}
    {{- if or (ne (len $term) 2) (has "" $term) }}{{ $found = append $found (printf "poolSelector: %q is not LABEL=VALUE; write for example tier=fast,site=a" .) }}{{ end -}}
    {{- if hasKey $wanted (first $term) }}{{ $found = append $found (printf "poolSelector: has %s twice, but a pool has one value for it; remove one" (first $term)) }}{{ end -}}
    {{- $_ := set $wanted (first $term) true -}}
    {{- range $all -}}
      {{- if ne (get .labels (first $term)) (last $term) }}{{ $pools = without $pools .name }}{{ end -}}
    {{- end -}}
  {{- end -}}
  {{- if not (or $pools $found) }}{{ $found = append $found (printf "poolSelector: no pool has the labels %s; correct the selector, or the labels of a pool" $selector) }}{{ end -}}
{{- end -}}
{{- range list "nvmeAddress" "nvmePort" -}}
  {{- if and (hasKey $parameters .) (gt (len $pools) 1) }}{{ $found = append $found (printf "%s: applies to one pool, but the class may use %s; remove it, or name only one in pools" . (join ", " $pools)) }}{{ end -}}
{{- end -}}
{{ toJson (dict "pools" $pools "mistakes" $found) }}
{{- end }}

{{/* How CDI clones into a class: on the appliance, or with pods that copy. CDI tries csi-clone from any class of the driver, and a
clone stays in its source's pool, so the class has to accept a clone in every pool. The arguments are those of rds-csi.poolsOf. */}}
{{- define "rds-csi.cloneStrategy" -}}
{{- $all := index . 0 -}}
{{- $canClone := eq (len (include "rds-csi.poolsOf" . | fromJson).pools) (len $all) -}}
{{- range $all -}}
  {{- if or (ne .kind "linux") (and (gt (len $all) 1) (or .closed .hasOwnTopology)) }}{{ $canClone = false }}{{ end -}}
{{- end -}}
{{ ternary "csi-clone" "copy" $canClone }}
{{- end }}
