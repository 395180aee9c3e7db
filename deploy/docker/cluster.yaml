# Three nodes, which form a cluster from their settings. Build the image and run ./create-secrets first; see
# ../README.md. On one machine, they survive the loss of a container or a volume, but not of the machine.
name: bbq-cluster

x-node: &node
  image: bbq:0.1.0
  pull_policy: never
  restart: unless-stopped
  # A node sizes itself to this limit. Give all the same.
  mem_limit: 512m
  # drain_timeout_ms, and up to 30 s for a leader's handover or 60 s for a single server's last checkpoint.
  stop_grace_period: 90s
  secrets: [cluster.secret, ca-with-key.pem, admin.token, app.token]

x-settings: &settings
  BBQ_CLUSTER__PEERS: '["bbq-1:6789", "bbq-2:6789", "bbq-3:6789"]'
  BBQ_CLUSTER__SECRET_FILE: /run/secrets/cluster.secret
  BBQ_TLS__CA_FILE: /run/secrets/ca-with-key.pem
  BBQ_AUTH__ADMIN_TOKEN_FILE: /run/secrets/admin.token
  BBQ_AUTH__APP_TOKEN_FILE: /run/secrets/app.token

# The ports are TCP only, so that clients use HTTP/2. Docker's proxy hides the death of an HTTP/3 worker.
services:
  bbq-1:
    <<: *node
    environment: { <<: *settings, BBQ_ADVERTISE: "bbq-1:6789" }
    volumes: ["data-1:/data"]
    ports: ["127.0.0.1:6789:6789", "127.0.0.1:6791:6791"]
  bbq-2:
    <<: *node
    environment: { <<: *settings, BBQ_ADVERTISE: "bbq-2:6789" }
    volumes: ["data-2:/data"]
    ports: ["127.0.0.1:6799:6789", "127.0.0.1:6801:6791"]
  bbq-3:
    <<: *node
    environment: { <<: *settings, BBQ_ADVERTISE: "bbq-3:6789" }
    volumes: ["data-3:/data"]
    ports: ["127.0.0.1:6809:6789", "127.0.0.1:6811:6791"]

volumes:
  data-1:
  data-2:
  data-3:

secrets:
  cluster.secret: { file: secrets/cluster.secret }
  ca-with-key.pem: { file: secrets/ca-with-key.pem }
  admin.token: { file: secrets/admin.token }
  app.token: { file: secrets/app.token }
