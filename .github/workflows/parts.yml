# Runs parts of tests/nightly.toml as parallel jobs, for the other workflows.
name: parts

on:
  workflow_call:
    inputs:
      selection:
        description: The names of parts, or --gate. The default is all parts.
        type: string
        default: ""

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        env:
          SELECTION: ${{ inputs.selection }}
        run: |
          read -ra selection <<<"$SELECTION"
          parts=$(python3 -m tests.nightly "${selection[@]}" --list | jq -Rnc '[inputs | split(" ")[0]]')
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    # The parts name Debian's packages, and need root for mounts and namespaces. The volumes keep the tests'
    # data and containers off overlayfs. The kubelets need controllers below the root cgroup, which cgroup v2
    # does not allow while that root is the container's own cgroup and has processes. The simulations store
    # their members' data in /dev/shm, which has only 64 MB by default.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --shm-size=2g
      volumes: [/tmp, /var/lib/containers]
    env:
      PART: ${{ matrix.part }}
      DEBIAN_FRONTEND: noninteractive
    steps:
      - name: Install git and Python
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends \
            bzip2 ca-certificates curl e2fsprogs gcc git iproute2 libc6-dev procps python3 python3-venv xz-utils
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Released versions are built from the history.
          persist-credentials: false
      # Kubernetes, Helm and other versions of Python come from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install the part's packages and tox
        run: |
          python3 -m tests.nightly "$PART" --packages | xargs -r apt-get install -qq -y --no-install-recommends
          python3 -m venv .venv && .venv/bin/pip install --quiet tox
      - name: Install other versions of Python
        if: matrix.part == 'pythons'
        run: |
          for version in 3.12 3.13; do
            micromamba create --yes --quiet --prefix "/opt/$version" --channel conda-forge "python=$version"
            ln -s "/opt/$version/bin/python$version" /usr/local/bin/
          done
      - name: Run the part
        run: .venv/bin/tox -e nightly -- "$PART" --seconds 6000
