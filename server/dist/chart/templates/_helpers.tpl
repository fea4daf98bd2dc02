{{/* Kubernetes appends 11 characters to a StatefulSet's name in a label of at most 63. */}}
{{- define "quorate.name" -}}
{{- $name := ternary .Release.Name (printf "%s-quorate" .Release.Name) (contains "quorate" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.backupSelector" -}}
app.kubernetes.io/name: quorate-backup
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* A resource's metadata. Takes the root context and a suffix for the name. */}}
{{- define "quorate.metadata" -}}
{{- $root := index . 0 -}}
name: {{ include "quorate.name" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "quorate.labels" $root | nindent 2 }}
{{- end }}

{{/* The domain in which each pod has its name. */}}
{{- define "quorate.domain" -}}
{{ include "quorate.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes .Values.tls.client or .Values.tls.peer. */}}
{{- define "quorate.scheme" -}}
{{ ternary "http" "https" (eq .source "none") }}
{{- end }}

{{/*
The certificates for each side, by the suffix of their Secret. The server's is also the default of
quoratectl inside a pod; the one for root is for clients elsewhere.
*/}}
{{- define "quorate.certificates" -}}
{{- $name := include "quorate.name" . -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- $pods := printf "*.%s" (include "quorate.domain" .) -}}
{{- $names := list $pods $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost" -}}
client:
  server:
    commonName: {{ $name }}
    dnsNames: {{ concat $names .Values.tls.client.extraDnsNames | toJson }}
    ipAddresses: [127.0.0.1]
  root:
    commonName: root
peer:
  peer:
    commonName: {{ $name }}-peer
    dnsNames: [{{ $pods | quote }}]
{{- end }}
