# The image of members and agents. From the root of the repository:
#
#   docker build -f deploy/Dockerfile -t raftos:0.13.0 .
#
# Debian's Python receives the distribution's security updates. The libraries in requirements/dev.txt are pinned.
# Set PYTHON to a version, such as 3.13, to build on Docker's image of that Python instead.
# Set BASE to use a mirror or pin a digest.
ARG PYTHON=""
ARG PYTHON_IMAGE=${PYTHON:+python:$PYTHON-slim-bookworm}
ARG BASE=docker.io/library/${PYTHON_IMAGE:-debian:bookworm-slim}

FROM ${BASE} AS build
ARG PYTHON
RUN if [ -z "$PYTHON" ]; then apt-get update && apt-get install --yes --no-install-recommends python3-venv; \
    elif ! python3 --version | grep -Fw "Python $PYTHON"; then echo "BASE has no Python $PYTHON" >&2; exit 1; fi
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY requirements/dev.txt requirements/
COPY raftos raftos
COPY cli cli
RUN python3 -m venv /opt/raftos \
    && /opt/raftos/bin/pip install --no-cache-dir --constraint requirements/dev.txt '.[all]' \
    && /opt/raftos/bin/pip uninstall --yes setuptools pip

FROM ${BASE}
LABEL org.opencontainers.image.title="raftos" \
      org.opencontainers.image.description="A Raft-replicated cluster that runs tasks, and stores files, chat messages and keys" \
      org.opencontainers.image.licenses="MIT AND Apache-2.0"
ARG PYTHON
# git is for the dependencies of jobs, HAProxy for the gateway, tmux for sessions, and libnss-wrapper gives a task's uid a name.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates git haproxy libnss-wrapper tini tmux \
        $([ -n "$PYTHON" ] || echo python3) \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/* /var/log/* \
    && useradd --uid 10001 --home-dir /var/lib/raftos --shell /usr/sbin/nologin raftos \
    # A new volume inherits the owner of its mount point.
    && install --directory --owner raftos --group raftos --mode 0700 /var/lib/raftos /etc/raftos /mnt/backup
COPY --from=build /opt/raftos /opt/raftos
COPY --chmod=0755 deploy/healthy.py /usr/local/bin/healthy
ENV PATH=/opt/raftos/bin:$PATH \
    LANG=C.UTF-8 \
    RAFTOS_HOME=/var/lib/raftos \
    RAFTOS_READY_FILE=/var/lib/raftos/agent-ready
# The root file system may be read-only: raftos writes only to /var/lib/raftos (mount a volume) and /tmp.
# An agent also writes to /var/tmp, which holds the homes of its tasks.
EXPOSE 4001 4002
USER 10001:10001
# tini reaps the orphaned processes of tasks.
ENTRYPOINT ["tini", "--", "raftos"]
CMD ["start"]
HEALTHCHECK --interval=10s --timeout=5s --start-period=30m CMD ["healthy"]
