{{- range $side, $certificates := include "quorate.certificates" . | fromYaml }}
{{- $tls := index $.Values.tls $side }}

{{- if eq $tls.source "generated" }}
{{- $suffix := printf "-%s-ca" $side }}
{{- $caName := print (include "quorate.name" $) $suffix }}
{{- $ca := "" }}
{{- with lookup "v1" "Secret" $.Release.Namespace $caName }}
{{- $ca = buildCustomCert (index .data "tls.crt") (index .data "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey $caName 7300 (genPrivateKey "ecdsa") }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list $ $suffix) | nindent 2 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- range $role, $it := $certificates }}
{{- $pair := genSignedCertWithKey $it.commonName (default list $it.ipAddresses) (default list $it.dnsNames) 1825 $ca (genPrivateKey "ecdsa") }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" (list $ (printf "-%s-tls" $role)) | nindent 2 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $pair.Cert }}
  tls.key: {{ b64enc $pair.Key }}
{{- end }}

{{- else if eq $tls.source "cert-manager" }}
{{- $_ := required (printf "tls.%s.issuerRef.name is required with cert-manager" $side) $tls.issuerRef.name }}
{{- range $role, $it := $certificates }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "quorate.metadata" (list $ (printf "-%s" $role)) | nindent 2 }}
spec:
  secretName: {{ include "quorate.name" $ }}-{{ $role }}-tls
  issuerRef: {{ toJson $tls.issuerRef }}
  privateKey: {algorithm: ECDSA}
  usages: [digital signature, client auth{{ if ne $role "root" }}, server auth{{ end }}]
  {{- toYaml $it | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
