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
extraEnv: [{ name: BBQ_DRAIN_TIMEOUT_MS, value: "20000" }]
extraVolumes:
  - { name: clients, secret: { secretName: client-ca } }
  - { name: keys, configMap: { name: jwks } }
extraVolumeMounts:
  - { name: clients, mountPath: /etc/bbq-clients, readOnly: true }
  - { name: keys, mountPath: /etc/bbq-keys, readOnly: true }
podAnnotations: { config.linkerd.io/opaque-ports: "6789" }
names: [queue.example.com]
resources: { requests: { cpu: 500m, memory: 1Gi } }
nodeSelector: { disk: ssd }
tolerations: [{ key: queues, operator: Exists }]
whenUnsatisfiable: DoNotSchedule
networkPolicy:
  clients: [{ podSelector: { matchLabels: { uses: bbq } } }]
  metrics: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
serviceMonitor: { enabled: true, labels: { release: prometheus } }
