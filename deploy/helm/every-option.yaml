# Sets every optional value, so that deploy/check renders every line of the chart.
nodes: 3
image: { repository: registry.example.com/bbq, tag: "1.0" }
imagePullSecrets: [{ name: registry }]
storage: { className: fast }
config: |
  [limits]
  message_bytes = 8388608
quotas: |
  [quotas.namespaces]
  shop = { messages = 1_000_000 }
extraEnv: [{ name: BBQ_DRAIN_TIMEOUT_MS, value: "20000" }, { name: BBQ_LISTEN, value: "0.0.0.0:6789" }]
extraVolumes:
  - { name: clients, secret: { secretName: client-ca } }
  - { name: keys, configMap: { name: jwks } }
extraVolumeMounts:
  - { name: clients, mountPath: /etc/bbq-clients, readOnly: true }
  - { name: keys, mountPath: /etc/bbq-keys, readOnly: true }
podAnnotations: { config.linkerd.io/opaque-ports: "6789" }
existingSecret: queue-secrets
tls: { existingSecret: queue-tls, host: queue.example.com, ca: PEM, names: [queue.example.org] }
podTokens: { issuer: "https://oidc.example.com/id/1", audience: queues }
mesh: true
sqs: { enabled: true, plaintext: true, encryptedDisk: true }
web: { expose: true }
bootstrap: false
nameOverride: queue
fullnameOverride: queues
clusterDomain: cluster.example
commonLabels: { team: platform }
podLabels: { tier: data }
service:
  type: LoadBalancer
  annotations: { example.com/internal: "true" }
  labels: { exposed: "true" }
  http3: false
  ipFamilyPolicy: PreferDualStack
  externalTrafficPolicy: Local
  loadBalancerClass: example.com/internal
  loadBalancerSourceRanges: [10.0.0.0/8]
serviceAccount: { create: true, name: queue-account, annotations: { example.com/role: queue }, automount: true }
podSecurityContext: { runAsUser: null, runAsGroup: null, fsGroup: null }
securityContext: { runAsNonRoot: true }
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{ matchExpressions: [{ key: disk, operator: Exists }] }]
priorityClassName: high
schedulerName: custom
runtimeClassName: sandboxed
resources: { requests: { cpu: 500m, memory: 1Gi } }
nodeSelector: { disk: ssd }
tolerations: [{ key: queues, operator: Exists }]
topologySpreadConstraints: [{ maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule }]
networkPolicy:
  clients: [{ podSelector: { matchLabels: { uses: bbq } } }]
  metrics: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
serviceMonitor: { enabled: true, labels: { release: prometheus } }
