{{/* Hides the volumes from the node's LVM and md. udev notices the new file by itself; older versions only by the directory's time,
which the rename changes. The container always succeeds, as volumes work without the rule. */}}
{{- define "rds-csi.udevContainer" -}}
{{- $prefix := (include "rds-csi.appliances" . | fromJsonArray | first).nqnPrefix -}}
- name: udev-rule
  image: {{ include "rds-csi.image" . }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  command:
    - sh
    - -c
    - |
      cd /run/udev/rules.d && printenv RULE >59-rds-csi.new && mv -fT 59-rds-csi.new 59-rds-csi.rules ||
        echo "cannot write the rule for udev: this node may activate a guest's LVM or md" >&2
  env:
    - name: RULE
      value: |
        {{- .Files.Get "59-rds-csi.rules" | replace "nqn.2000-02.com.mikrotik" $prefix | replace "\n\n" "\n" | trim | nindent 8 }}
  securityContext:
    runAsUser: 0
    {{- include "rds-csi.confined" . | nindent 4 }}
    {{- include "rds-csi.seLinuxOptions" . | nindent 4 }}
  resources:
    {{- toYaml .Values.certificates.resources | nindent 4 }}
  volumeMounts:
    - {name: udev-rules, mountPath: /run/udev/rules.d}
{{- end }}
