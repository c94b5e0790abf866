name: test

on:
  push:
    branches: ["**"] # For a tag, release.yml calls this workflow.
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Released versions are built from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: JavaScript
        run: tools/javascript/check
      - name: The README's test command
        run: |
          command=$(grep '/tox$' README.md)
          bash -c "$command"
      - name: ansible-lint
        run: .venv/bin/tox -e ansible
      # Root gives each test worker its own network namespace.
      - name: The newest release's programs and data, and the slow tests
        run: sudo CI=true .tox/whole/bin/python -m tests.nightly release imports slow
