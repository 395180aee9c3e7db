# 1 or 3. One node can become three later, but three can't become one. If it is not set, a new installation gets one
# node, and an upgrade keeps what it finds. `helm template` can't see that, so `existingSecret` requires this value.
nodes: null

# The published chart names the published image. In a checkout, name an image of deploy/docker/Dockerfile in your registry.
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

# A Secret with the keys cluster.secret, admin.token, app.token and ca-with-key.pem; see README.md. If it is empty,
# Helm generates one. `helm template`, and so Argo CD, would generate another each time, and needs this value.
existingSecret: ""

tls:
  # A Secret of the type kubernetes.io/tls with your own certificate. The nodes issue their own, if empty.
  existingSecret: ""
  # The name in your own certificate by which clients call the Service. NAME.NAMESPACE.svc, if empty.
  host: ""
  # The CA of your own certificate, as PEM. Clients trust their system's roots, if empty.
  ca: ""
  # Further names for the certificate that the nodes issue. A name that was added once stays in it.
  names: []

# Lets pods in with the tokens of their service accounts, so that they need no secret; see README.md.
podTokens:
  # The `issuer` in `kubectl get --raw /.well-known/openid-configuration`. Off, if empty.
  issuer: ""
  # The audience of the pods' projected tokens. Give releases that must not accept each other's tokens different ones.
  audience: bbq

# For a service mesh: no UDP and no discovery of nodes, so that all calls pass through the sidecars.
mesh: false

# With `mesh`, lets the mesh see calls: the Service also has gRPC without TLS, on port 6788. Only the sidecars encrypt
# that traffic, so the mesh must require mutual TLS. If false, BBQ's TLS passes through the sidecars.
plaintext: false

# These values apply only with `plaintext`.
istio:
  # Installs VirtualServices, DestinationRules and an EnvoyFilter. Without them, Istio's retries store some publishes
  # twice, and calls hang on a lost machine. Set it to false in another mesh.
  enabled: true
  # The EnvoyFilter applies to the pods in this namespace, or to all pods if it is Istio's root namespace.
  filterNamespace: istio-system
  # Takes the caller's identity from the sidecar, so that a workload needs no token's secret. Not for ambient mode.
  identity: false

# The endpoint for clients of Amazon SQS, on port 9324 of the Service. It uses TLS unless `plaintext` is true.
sqs:
  enabled: false
  plaintext: false
  # Declares the volumes encrypted, so that queues may have SqsManagedSseEnabled.
  encryptedDisk: false

# Serves the web page on port 6791 of the Service, with TLS. Otherwise only `kubectl port-forward` reaches it.
web:
  expose: false

# Whether three nodes without data found a new cluster. Set it to false once the cluster exists, so that the loss of
# all volumes is an outage, and not a new, empty cluster.
bootstrap: true

# Runs the pods without servers, for a restore or after the loss of a majority; see README.md.
maintenance: false

# A bbq.toml. The chart itself sets the addresses, `mesh`, the peers and the paths of its Secrets.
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

# A node sizes itself to its memory limit, which must be 128Mi or more.
resources:
  limits:
    memory: 1Gi

# A node may need 5 s to leave the Service, `drain_timeout_ms`, and 30 s for a leader's handover or 60 s for a single
# server's last checkpoint.
terminationGracePeriodSeconds: 90

nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local
commonLabels: {}
podLabels: {}
podAnnotations: {}

service:
  type: ClusterIP
  annotations: {}
  labels: {}
  # Whether the Service has the UDP port for HTTP/3. If it is not set, every type but LoadBalancer has that port,
  # because some load balancers refuse a Service with both TCP and UDP.
  http3: null
  # PreferDualStack gives the Service an address of each family. It has one of the cluster's first family, if empty.
  ipFamilyPolicy: ""
  # For the types NodePort and LoadBalancer. Add the name that outside clients use to `tls.names`.
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

serviceAccount:
  create: true
  # The release's name if `create` is true, and `default` otherwise.
  name: ""
  annotations: {}
  # For a sidecar that calls the API of Kubernetes. `podTokens` works without it.
  automount: false

# On OpenShift, set the three ids to null. Don't change `runAsUser` later: the files on the volumes keep their owner.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise each start would make the private keys group-readable and group-writable.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
schedulerName: ""
runtimeClassName: ""
# If empty, three nodes are spread over different machines where that is possible. An entry without a `labelSelector`
# gets that of the pods.
topologySpreadConstraints: []

networkPolicy:
  enabled: true
  # Who may call BBQ, as peers of a NetworkPolicy. Everybody, if empty.
  clients: []
  # Who may read the metrics. Nobody, if empty. `serviceMonitor` needs an entry for Prometheus.
  metrics: []

# For the Prometheus operator. Its labels are those that deploy/prometheus/rules.yaml expects.
serviceMonitor:
  enabled: false
  labels: {}
