{{- if .Values.certificates.certManager }}
{{- $hours := mul .Values.certificates.validDays 24 }}
# The driver has its own certificate authority, because it accepts every certificate that the authority signed.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ include "rds-csi.name" . }}-self-signed
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "rds-csi.caSecret" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  secretName: {{ include "rds-csi.caSecret" . }}
  commonName: rds-csi authority
  isCA: true
  # Ten years: clients that have only the old authority do not trust a new one. docs/security.md says how to replace it.
  duration: 87600h
  renewBefore: 8760h
  # A renewed authority keeps its key, so the certificates that it signed stay valid.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  usages: [cert sign, crl sign]
  issuerRef: {kind: Issuer, name: {{ include "rds-csi.name" . }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ include "rds-csi.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  ca:
    secretName: {{ include "rds-csi.caSecret" . }}
---
# For the replicas. The URI has the role. `rds-csi` is the server name that peers, nodes and operators expect.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "rds-csi.controllerSecret" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  secretName: {{ include "rds-csi.controllerSecret" . }}
  commonName: rds-csi replica
  uris: ["spiffe://rds-csi/replica/{{ include "rds-csi.controller" . }}"]
  dnsNames:
    - rds-csi
    {{- range $name := include "rds-csi.dnsNames" . | fromJsonArray }}
    - {{ $name }}
    {{- end }}
  duration: {{ $hours }}h
  renewBefore: {{ div $hours 3 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  issuerRef: {kind: Issuer, name: {{ include "rds-csi.name" . }}}
---
# For operators, who use `rds-csi ctl`: a shared one, and one for each name in certificates.operators.
{{- $operators := dict "admin" (include "rds-csi.operatorSecret" .) }}
{{- range .Values.certificates.operators }}
{{- $operators = set $operators . (include "rds-csi.secretOfOperator" (list $ .)) }}
{{- end }}
{{- range $operator, $secret := $operators }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" $ | nindent 4 }}
spec:
  secretName: {{ $secret }}
  commonName: rds-csi operator
  uris: ["spiffe://rds-csi/operator/{{ $operator }}"]
  duration: {{ $hours }}h
  renewBefore: {{ div $hours 3 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, client auth]
  issuerRef: {kind: Issuer, name: {{ include "rds-csi.name" $ }}}
---
{{- end }}
# Nodes need only its ca.crt. The certificate has no role, so its key gives no access.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "rds-csi.nodeSecret" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "rds-csi.labels" . | nindent 4 }}
spec:
  secretName: {{ include "rds-csi.nodeSecret" . }}
  commonName: rds-csi nobody
  dnsNames: [nobody.invalid]
  duration: {{ $hours }}h
  renewBefore: {{ div $hours 3 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature]
  issuerRef: {kind: Issuer, name: {{ include "rds-csi.name" . }}}
{{- end }}
