# Three members on one machine, each with a volume:
#
#   docker compose -f deploy/compose.yaml up --build --detach --wait
#   docker compose -f deploy/compose.yaml exec n1 raftos status
#
# This does not survive a host failure. For production, use several hosts (docs/operations/install.md).
name: raftos

x-member: &member
  image: raftos:0.4.0
  build: &build
    context: ..
    dockerfile: deploy/Dockerfile
  environment:
    RAFTOS_SEEDS: n1,n2,n3
    RAFTOS_SECRET_FILE: /etc/raftos/secret
    # A task here could read the secret.
    RAFTOS_TASKS: "false"
  depends_on:
    secret:
      condition: service_completed_successfully
  healthcheck:
    test: healthy /readyz
    interval: 2s
    timeout: 5s
    retries: 3
    start_period: 30s
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  # Generates the cluster secret on the first start.
  secret:
    image: raftos:0.4.0
    build: *build
    entrypoint: [sh, -euc]
    command:
      - |
        cd /etc/raftos
        umask 077
        if [ ! -s secret ]; then
          head -c 32 /dev/urandom | od -An -vtx1 | tr -d ' \n' >new
          mv new secret
        fi
    volumes: ["secret:/etc/raftos"]

  n1:
    <<: *member
    hostname: n1
    ports: ["127.0.0.1:4001:4001"]
    volumes: ["n1:/var/lib/raftos", "secret:/etc/raftos:ro"]
  n2:
    <<: *member
    hostname: n2
    volumes: ["n2:/var/lib/raftos", "secret:/etc/raftos:ro"]
  n3:
    <<: *member
    hostname: n3
    volumes: ["n3:/var/lib/raftos", "secret:/etc/raftos:ro"]

volumes:
  secret:
  n1:
  n2:
  n3:
