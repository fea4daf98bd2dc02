{{- if include "quorate.rolloutId" . }}
{{- $name := include "quorate.name" . }}
{{- $rollout := default dict .Values.rollout }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $image := include "quorate.image" . }}
{{- if and (has .Values.image.tag (list "0.1.0" "0.1.1")) (not .Values.image.digest) }}
{{- /* These releases lack the command. */}}
{{- $image = printf "%s:%s" .Values.image.repository .Chart.AppVersion }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "quorate.metadata" (list . "-rollout") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "quorate.metadata" (list . "-rollout") | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    {{- /* It patches the StatefulSet only to complete the change to OnDelete. */}}
    verbs: [get{{ if eq (dig "spec" "updateStrategy" "type" "" $live) "RollingUpdate" }}, patch{{ end }}]
  # Every possible member, because kubectl scale does not update this role.
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ range until 64 }}{{ if . }}, {{ end }}{{ $name }}-{{ . }}{{ end }}]
    verbs: [get, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "quorate.metadata" (list . "-rollout") | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-rollout
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-rollout
    namespace: {{ .Release.Namespace | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "quorate.metadata" (list . "-rollout") | nindent 2 }}
spec:
  # It pauses with the cluster.
  replicas: {{ min 1 .Values.replicas }}
  revisionHistoryLimit: 1
  # Its pod becomes ready only when all members have been updated.
  progressDeadlineSeconds: 86400
  selector:
    matchLabels:
      {{- include "quorate.rolloutSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "quorate.strings" (merge (include "quorate.rolloutSelector" . | fromYaml) .Values.podLabels) }}
      {{- with .Values.podAnnotations }}
      annotations: {{ include "quorate.strings" . }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}-rollout
      enableServiceLinks: false
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- include "quorate.scheduling" . | trim | nindent 6 }}
      containers:
        - name: rollout
          image: {{ default $image $rollout.image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/quoratectl]
          args:
            - rollout
            - {{ $name }}
            - --id={{ include "quorate.rolloutId" . }}
            - --listen-ready=0.0.0.0:2381
          ports:
            - {name: ready, containerPort: 2381, protocol: TCP}
          readinessProbe:
            tcpSocket: {port: ready}
            periodSeconds: 2
            failureThreshold: 1
          {{- $small := dict "cpu" "10m" "memory" "32Mi" }}
          {{- $limits := dict "cpu" "200m" "memory" "128Mi" }}
          resources: {{ default (dict "requests" $small "limits" $limits) $rollout.resources | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
{{- end }}
