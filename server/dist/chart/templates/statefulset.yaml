{{- $name := include "quorate.name" . }}
{{- $client := .Values.tls.client }}
{{- $peer := .Values.tls.peer }}
{{- $clientScheme := include "quorate.scheme" $client }}
{{- $peerScheme := include "quorate.scheme" $peer }}
{{- $host := printf "$(POD_NAME).%s" (include "quorate.domain" .) }}
{{- $peerUrl := printf "%s://%s:2380" $peerScheme $host }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- with $live }}
{{- if ne (dig "metadata" "annotations" "quorate/peer-url" $peerUrl .) $peerUrl }}
{{- fail "the members' peer URLs cannot change: keep clusterDomain, and do not switch tls.peer.source to or from none" }}
{{- end }}
{{- $directory := dig "metadata" "annotations" "quorate/directory" $.Values.persistence.directory . }}
{{- if and .spec.replicas (ne $directory $.Values.persistence.directory) }}
{{- fail (printf "the members run from the directory %s: keep that persistence.directory, or scale to 0 first" $directory) }}
{{- end }}
{{- end }}
{{- if and .Values.http3 (eq $client.source "none") }}
{{- fail "http3 needs client TLS: set tls.client.source" }}
{{- end }}
{{- if and $client.allowedHostname (or (eq $client.source "none") (not $client.requireCertificate)) }}
{{- fail "tls.client.allowedHostname needs client certificates: set tls.client.source and tls.client.requireCertificate" }}
{{- end }}
{{- if and (eq $client.source "cert-manager") $client.requireCertificate (not $client.allowedHostname) }}
{{- fail "cert-manager needs tls.client.allowedHostname, or every certificate of the issuer could connect: add a DNS name such as client.quorate.internal to your clients' certificates, and set it there" }}
{{- end }}
{{- $rolloutId := include "quorate.rolloutId" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
  annotations:
    quorate/peer-url: {{ $peerUrl | quote }}
    quorate/directory: {{ .Values.persistence.directory | quote }}
    {{- with $rolloutId }}
    quorate/rollout: {{ quote . }}
    {{- end }}
spec:
  # The pod template must not depend on this, or scaling would restart every member.
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No member is ready without a quorum, so pods cannot start one after another.
  podManagementPolicy: Parallel
  {{- if $rolloutId }}
  # Kubernetes would stop a pod while another one is down, so the rollout pod replaces them.
  updateStrategy:
    {{- if eq (dig "spec" "updateStrategy" "type" "" $live) "RollingUpdate" }}
    # Server-side apply cannot remove the defaults that OnDelete forbids. This protects the running
    # pods until the rollout pod has changed the type.
    type: RollingUpdate
    rollingUpdate: {partition: {{ $live.spec.replicas }}}
    {{- else }}
    type: OnDelete
    rollingUpdate: null
    {{- end }}
  {{- end }}
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "quorate.strings" (merge (include "quorate.selector" . | fromYaml) .Values.podLabels) }}
      {{- with .Values.podAnnotations }}
      annotations: {{ include "quorate.strings" . }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      # A Service named quorate would otherwise set QUORATE_* variables.
      enableServiceLinks: false
      # Up to 60 s to wait for removal after scaling down, then the final checkpoint.
      terminationGracePeriodSeconds: 150
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- include "quorate.scheduling" . | trim | nindent 6 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "quorate.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - name: quorate
          image: {{ include "quorate.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --statefulset
            - --name=$(POD_NAME)
            - --data-dir=/data/{{ .Values.persistence.directory }}
            - --initial-cluster-token={{ .Release.Namespace }}/{{ $name }}
            - --listen-client-urls={{ $clientScheme }}://0.0.0.0:2379
            - --advertise-client-urls={{ $clientScheme }}://{{ $host }}:2379
            - --listen-peer-urls={{ $peerScheme }}://0.0.0.0:2380
            - --initial-advertise-peer-urls={{ $peerUrl }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if ne $client.source "none" }}
            - --cert-file=/tls/server/tls.crt
            - --key-file=/tls/server/tls.key
            {{- if $client.requireCertificate }}
            - --trusted-ca-file=/tls/server/ca.crt
            - --client-cert-auth
            {{- with $client.allowedHostname }}
            - --client-cert-allowed-hostname={{ . }}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- if ne $peer.source "none" }}
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            - --peer-client-cert-auth
            {{- end }}
            {{- if eq $peer.source "cert-manager" }}
            # The issuer may also sign for others.
            - --peer-cert-allowed-cn={{ $name }}-peer
            {{- end }}
            {{- if .Values.http3 }}
            - --http3
            {{- end }}
            {{- with .Values.forceNewClusterOn }}
            - {{ printf "--force-new-cluster-on=%s" . | quote }}
            {{- end }}
            {{- range $flag, $value := .Values.flags }}
            {{- /* Kubernetes expands $(NAME). */}}
            - {{ printf "--%s=%s" $flag (include "quorate.string" $value) | replace "$" "$$" | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # For kubectl exec.
            - name: ETCDCTL_ENDPOINTS
              value: {{ $clientScheme }}://{{ $host }}:2379
            {{- if ne $client.source "none" }}
            - name: ETCDCTL_CACERT
              value: /tls/server/ca.crt
            - name: ETCDCTL_CERT
              value: /tls/server/tls.crt
            - name: ETCDCTL_KEY
              value: /tls/server/tls.key
            {{- end }}
            {{- range .Values.extraEnv }}
            {{- $variable := deepCopy . }}
            {{- if not (kindIs "invalid" .value) }}
            {{- $_ := set $variable "value" (include "quorate.string" .value) }}
            {{- end }}
            - {{ toJson $variable }}
            {{- end }}
          {{- with .Values.extraEnvFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379, protocol: TCP}
            {{- if .Values.http3 }}
            - {name: client-quic, containerPort: 2379, protocol: UDP}
            {{- end }}
            - {name: peer, containerPort: 2380, protocol: TCP}
            - {name: peer-quic, containerPort: 2380, protocol: UDP}
            - {name: metrics, containerPort: 2381, protocol: TCP}
          # /livez also passes during bootstrap and recovery, so there is no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 5
          # With full disks, clients must still reach a member to read and delete.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=disk", port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- range $role, $tls := dict "server" $client "peer" $peer }}
            {{- if ne $tls.source "none" }}
            - {name: {{ $role }}-tls, mountPath: /tls/{{ $role }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- range $role, $tls := dict "server" $client "peer" $peer }}
        {{- if ne $tls.source "none" }}
        - name: {{ $role }}-tls
          secret:
            {{- if eq $tls.source "existing" }}
            secretName: {{ required "a TLS source of existing needs a secretName" $tls.secretName | quote }}
            {{- else }}
            secretName: {{ $name }}-{{ $role }}-tls
            {{- end }}
            # 0440
            defaultMode: 288
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        {{- if has .name (list "data" "server-tls" "peer-tls") }}
        {{- fail (printf "extraVolumes: the chart uses the name %q; choose another" .name) }}
        {{- end }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
