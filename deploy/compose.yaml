# Three members and an agent on one host (docs/operations/docker.md):
#
#   docker compose -f deploy/compose.yaml up --build --detach --wait
#   docker compose -f deploy/compose.yaml exec n1 raftos status
#
# This does not survive a host failure. For production, use several hosts (docs/operations/install.md).
name: raftos

x-member: &member
  image: raftos:0.13.0
  build: &build
    context: ..
    dockerfile: deploy/Dockerfile
  environment:
    RAFTOS_SEEDS: n1,n2,n3
    RAFTOS_SECRET_FILE: /etc/raftos/secret
    # A task here could read the secret.
    RAFTOS_TASKS: "false"
    # These URLs are secrets. Set them in deploy/.env, with mode 600.
    # The default is a space, which counts as unset, because podman-compose 1.0 cannot read an empty one.
    RAFTOS_ALARM_WEBHOOK: ${RAFTOS_ALARM_WEBHOOK:- }
    RAFTOS_HEARTBEAT_URL: ${RAFTOS_HEARTBEAT_URL:- }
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
    image: raftos:0.13.0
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

  # Creates the agent's join token on the first start.
  token:
    image: raftos:0.13.0
    build: *build
    environment:
      RAFTOS_SEEDS: n1,n2,n3
      RAFTOS_SECRET_FILE: /etc/raftos/secret
    depends_on: [n1, n2, n3]
    entrypoint: [sh, -euc]
    command:
      - |
        cd /var/lib/raftos
        umask 077
        if [ ! -s token ]; then
          timeout 300 sh -c 'until raftos token create --role agent --name agents --ttl 3650d >new; do sleep 1; done'
          mv new token
        fi
    volumes: ["token:/var/lib/raftos", "secret:/etc/raftos:ro"]

  # Runs as root in order to run tasks as other users, who cannot read its token.
  agent:
    image: raftos:0.13.0
    build: *build
    hostname: agent
    # Waits for the token, because podman-compose 1.0 ignores the condition below.
    entrypoint:
      - tini
      - --
      - sh
      - -c
      - timeout 300 sh -c 'until [ -s /etc/raftos/token ]; do sleep 1; done'; exec raftos "$$@"
      - sh
    command: [start, --agent]
    user: "0:0"
    environment:
      RAFTOS_ENDPOINTS: https://n1:4001,https://n2:4001,https://n3:4001
      RAFTOS_TOKEN_FILE: /etc/raftos/token
      RAFTOS_DRAIN_TIMEOUT_S: "20"
    depends_on:
      token:
        condition: service_completed_successfully
    healthcheck:
      test: healthy
      interval: 2s
      timeout: 5s
      retries: 3
      start_period: 60s
    restart: unless-stopped
    # The drain, and time for tasks to stop and for jobs to upload their checkpoints.
    stop_grace_period: 360s
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    shm_size: 1g
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID]
    security_opt: ["no-new-privileges:true"]
    volumes: ["agent:/var/lib/raftos", "homes:/var/tmp", "token:/etc/raftos:ro"]

  n1:
    <<: *member
    hostname: n1
    ports: ["127.0.0.1:4001:4001"]
    volumes: ["n1:/var/lib/raftos", "secret:/etc/raftos:ro", "backup:/mnt/backup"]
  n2:
    <<: *member
    hostname: n2
    volumes: ["n2:/var/lib/raftos", "secret:/etc/raftos:ro", "backup:/mnt/backup"]
  n3:
    <<: *member
    hostname: n3
    volumes: ["n3:/var/lib/raftos", "secret:/etc/raftos:ro", "backup:/mnt/backup"]

volumes:
  secret:
  token:
  agent:
  homes:
  backup:
  n1:
  n2:
  n3:
