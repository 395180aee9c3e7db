# 1 or 3. You can scale from 1 to 3 later, but never back: the cluster would lose its quorum.
nodes: 1

# Build it with deploy/docker/Dockerfile, and push it to your registry.
image:
  repository: bbq
  # The chart's appVersion, if empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Each node has a volume of this size. It must be a disk, not a network file system.
storage:
  size: 10Gi
  # The cluster's default, if empty.
  className: ""

# A bbq.toml. The chart itself sets `listen`, `operations_listen`, `advertise` and `tls.names`.
config: ""
# config: |
#   [limits]
#   message_bytes = 8388608

# The `[quotas.*]` sections of that file. Unlike a change of `config`, a change here restarts no pod.
quotas: ""
# quotas: |
#   [quotas.namespaces]
#   shop = { messages = 1_000_000 }

# Settings as variables, also from a Secret (`valueFrom`).
extraEnv: []
# extraEnv: [{ name: BBQ_DRAIN_TIMEOUT_MS, value: "20000" }]

# Existing Secrets and ConfigMaps, for example with client CAs or a JWKS file. Name the files in `config`.
# Don't use `subPath`: Kubernetes never updates such a file.
extraVolumes: []
extraVolumeMounts: []
# extraVolumes: [{ name: clients, secret: { secretName: client-ca } }]
# extraVolumeMounts: [{ name: clients, mountPath: /etc/bbq-clients, readOnly: true }]

# Extra names for the certificate. A name that was added once stays in it.
names: []

# A node may need 5 s to leave the Service, then `drain_timeout_ms`, then 60 s for the last checkpoint.
terminationGracePeriodSeconds: 90

podAnnotations: {}
# A node sizes itself to its memory limit, which must be 128Mi or more.
resources:
  limits:
    memory: 1Gi
nodeSelector: {}
tolerations: []
# Spreads the nodes over different machines if possible. DoNotSchedule makes that mandatory.
whenUnsatisfiable: ScheduleAnyway

networkPolicy:
  enabled: true
  # Who may call BBQ, as peers of a NetworkPolicy. Everybody in the cluster, if empty.
  clients: []
  # Who may read the metrics. Nobody, if empty. Prometheus needs an entry here.
  metrics: []

# For the Prometheus operator.
serviceMonitor:
  enabled: false
  labels: {}
