# One server and a worker. Build the image and run ./create-secrets first; see ../README.md.
name: bbq

services:
  bbq:
    image: bbq:0.1.0
    pull_policy: never
    restart: unless-stopped
    # The server sizes itself to this limit.
    mem_limit: 512m
    # drain_timeout_ms, and up to 60 s for the last checkpoint.
    stop_grace_period: 90s
    environment:
      BBQ_TLS__CA_FILE: /run/secrets/ca-with-key.pem
      BBQ_AUTH__ADMIN_TOKEN_FILE: /run/secrets/admin.token
      BBQ_AUTH__APP_TOKEN_FILE: /run/secrets/app.token
    secrets: [ca-with-key.pem, admin.token, app.token]
    volumes: ["data:/data"]
    # TCP only, so that clients use HTTP/2. Docker's proxy hides the death of an HTTP/3 worker.
    ports: ["127.0.0.1:6789:6789", "127.0.0.1:6791:6791"]

  # Put your own program here. All of BBQ's clients read these variables.
  worker:
    image: bbq:0.1.0
    pull_policy: never
    restart: unless-stopped
    # Reaps the processes that a job leaves behind.
    init: true
    entrypoint: [sh, -c]
    command: ["bbq queue create jobs && exec bbq subscribe jobs --exec 'echo \"working on $$(cat)\"'"]
    # Running jobs get 25 s to finish.
    stop_grace_period: 30s
    # The image's check is for a server.
    healthcheck: { disable: true }
    depends_on:
      bbq: { condition: service_healthy }
    environment:
      BBQ_URL: https://bbq:6789
      BBQ_CA_FILE: /run/secrets/ca.pem
      BBQ_TOKEN_FILE: /run/secrets/app.token
      # Over HTTP/3, the server can miss that a container was killed, and its jobs wait for their leases.
      BBQ_TRANSPORT: http2
    secrets: [ca.pem, app.token]

volumes:
  data:

secrets:
  ca.pem: { file: secrets/ca.pem }
  ca-with-key.pem: { file: secrets/ca-with-key.pem }
  admin.token: { file: secrets/admin.token }
  app.token: { file: secrets/app.token }
