{{- if .Values.networkPolicy.enabled }}
{{- $members := dict "podSelector" (dict "matchLabels" (include "quorate.selector" . | fromYaml)) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
spec:
  podSelector: {{ toJson $members.podSelector }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 2380, protocol: TCP}
        - {port: 2380, protocol: UDP}
      from: [{{ toJson $members }}]
    - ports:
        - {port: 2379, protocol: TCP}
        {{- if .Values.http3 }}
        - {port: 2379, protocol: UDP}
        {{- end }}
      {{- with .Values.networkPolicy.clientsFrom }}
      {{- $backup := dict "podSelector" (dict "matchLabels" (include "quorate.backupSelector" $ | fromYaml)) }}
      from: {{ concat . (list $members) (ternary (list $backup) list $.Values.backup.enabled) | toJson }}
      {{- end }}
    - ports:
        - {port: 2381, protocol: TCP}
      {{- with .Values.networkPolicy.metricsFrom }}
      {{- $rollout := dict "podSelector" (dict "matchLabels" (include "quorate.rolloutSelector" $ | fromYaml)) }}
      from: {{ append . $rollout | toJson }}
      {{- end }}
{{- end }}
