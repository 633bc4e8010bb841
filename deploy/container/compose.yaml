# One Ticketing node and its HTTP gateway, for development and CI. Load the release's image first, and keep
# seccomp.json and a file .env with your own tokens beside this file; see docs/guide/installing.md#containers.
# Nothing is encrypted, so the ports are published only on loopback.
x-ticketing: &ticketing
  image: localhost/ticketing:@VERSION@
  read_only: true
  cap_drop: [ALL]
  restart: on-failure

services:
  node:
    <<: *ticketing
    command: serve --listen 0.0.0.0:5225 --admin 0.0.0.0:7225 --data-dir /var/lib/ticketing/data --allow-cleartext
    environment:
      TICKETING_CLIENT_TOKEN: ${TICKETING_CLIENT_TOKEN:?put a random token in .env}
      TICKETING_GATEWAY_CLIENT_TOKEN: &gateway-client-token ${TICKETING_GATEWAY_CLIENT_TOKEN:?put a random token in .env}
      TICKETING_ADMIN_TOKEN: ${TICKETING_ADMIN_TOKEN:?put a random token in .env}
      TICKETING_READ_TOKEN: ${TICKETING_READ_TOKEN:?put a random token in .env}
    # The default profile blocks io_uring.
    security_opt: [seccomp=seccomp.json]
    ulimits:
      # Enough for small io_uring queues, and as much as a rootless engine usually allows.
      memlock: 8388608
    ports: ["127.0.0.1:5225:5225", "127.0.0.1:7225:7225"]
    volumes: ["data:/var/lib/ticketing", "state:/etc/ticketing-state"]
    healthcheck:
      test: [CMD, ticketing, status]
      interval: 2s
      start_period: 30s

  gateway:
    <<: *ticketing
    # The drain must end within the 10 s that the engine waits before SIGKILL.
    # To add or override flags, set GATEWAY_OPTIONS in the file .env, and put the files that they name in ./gateway.
    # The default is a space, because podman-compose 1.0 cannot parse an empty one.
    command: >-
      gateway --listen 0.0.0.0:8225 --rooms-listen 0.0.0.0:8226 --connect node:5225 --allow-cleartext
      --drain-timeout 3s ${GATEWAY_OPTIONS:- }
    environment:
      TICKETING_CLIENT_TOKEN: *gateway-client-token
      TICKETING_GATEWAY_TOKEN: ${TICKETING_GATEWAY_TOKEN:?put a random token in .env}
      # A room's health check also trusts the CA certificates in ./gateway.
      SSL_CERT_DIR: /etc/ssl/certs:/etc/ticketing-gateway
    working_dir: /etc/ticketing-gateway
    volumes: ["./gateway:/etc/ticketing-gateway:ro,z"]
    depends_on: [node]
    # Only the shop's proxy may reach the rooms on port 8226, which takes no token.
    ports: ["127.0.0.1:8225:8225", "127.0.0.1:8226:8226"]

volumes:
  data:
  state:
