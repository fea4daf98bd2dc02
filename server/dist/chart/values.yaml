# The manual page for this chart is docs/kubernetes.md#helm-chart.

# These replace "quorate" in the name RELEASE-quorate, or the whole name. Changing either in an
# existing release starts a new, empty cluster.
nameOverride: ""
fullnameOverride: ""

# Members. Change it at any time; 0 pauses the cluster.
replicas: 3

image:
  repository: localhost/quorate
  # Defaults to the chart's appVersion.
  tag: ""
  # Such as sha256:0123…. It takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets, each as NAME or {name: NAME}.
  pullSecrets: []

# Further server flags, without their dashes. For example, {enable-v2: false}.
flags:
  # Fits the default persistence.size.
  quota-backend-bytes: 2147483648

# Added to the members' pods, in the form of Kubernetes' env, envFrom, volumes and volumeMounts.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Also serve HTTP/3 on the client port. Needs client TLS.
http3: false

# Each source is one of:
#   generated     Helm creates a CA, and renews the certificates at every upgrade.
#   cert-manager  Certificate resources, signed by issuerRef. The issuer must provide ca.crt.
#   existing      The Secret secretName, with tls.crt, tls.key and ca.crt.
#   none          No TLS for clients; no certificates for peers.
tls:
  client:
    source: generated
    issuerRef: {}
    secretName: ""
    # Whether clients need a certificate from the same CA. Its common name is their user name.
    requireCertificate: true
    # Admit only client certificates with this DNS name, for a CA that also signs for others. The
    # chart adds it to the certificates that it requests. Use a name that no server has.
    # Required with cert-manager.
    allowedHostname: ""
    # Further host names for the server certificate.
    extraDnsNames: []
  peer:
    # Cannot change to or from none after installation.
    source: generated
    issuerRef: {}
    secretName: ""

persistence:
  size: 8Gi
  # Defaults to the cluster's default class.
  storageClass: ""
  # The data directory within each volume. Change it only to restore a backup.
  directory: current

# The pod that keeps its data and starts a new cluster, after a majority of the volumes is lost.
forceNewClusterOn: ""

# A pod that runs `quoratectl backup run`; see docs/backup.md#continuous-backup.
backup:
  enabled: false
  # s3://BUCKET/PREFIX, or a directory below /data/.
  to: ""
  # An existing volume claim, mounted at /data.
  claimName: ""
  # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""
  # An existing service account, for a cloud role.
  serviceAccountName: ""
  # Further flags, without their dashes. For example, {retention: 72h}.
  flags: {}
  resources:
    requests:
      cpu: 50m
      memory: 128Mi

service:
  type: ClusterIP
  annotations: {}

# Only the members may use the peer port. The lists hold NetworkPolicy peers; empty allows all.
networkPolicy:
  enabled: true
  clientsFrom: []
  metricsFrom: []

podDisruptionBudget:
  enabled: true

monitoring:
  # These two need the Prometheus Operator.
  podMonitor: false
  prometheusRule: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # Added to all three, so that Prometheus and Grafana select them.
  labels: {}

# Without limits.memory, each member sizes its client budget for its whole node.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# By default, members prefer separate nodes.
affinity: {}
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
# For the members, the rollout pod and the backup pod.
podAnnotations: {}
podLabels: {}

# A pod that replaces the members after an upgrade, and stops none while another is down.
rollout:
  # If false, Kubernetes replaces them, which costs the quorum if a member is already down.
  enabled: true
  # Defaults to the members' image.
  image: ""
  # Defaults to requests of 10m and 32Mi, and limits of 200m and 128Mi.
  resources: {}

# How long a restarted member must be ready before a rolling update continues.
minReadySeconds: 5

clusterDomain: cluster.local
