apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ include "quorate.strings" . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, protocol: TCP}
    {{- if .Values.http3 }}
    - {name: client-quic, port: 2379, protocol: UDP}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "-peers") | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other before they are ready, and while they are terminating.
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, protocol: TCP}
    - {name: peer, port: 2380, protocol: TCP}
    - {name: peer-quic, port: 2380, protocol: UDP}
    - {name: metrics, port: 2381, protocol: TCP}
