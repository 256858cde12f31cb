# All checks live in the scripts under .ci/, so they run the same way on a developer's machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: python:3.15-bookworm
      # The tests create namespaces and mounts, and keep their files in /dev/shm.
      options: --privileged --init --tmpfs /dev/shm:exec,size=8g
    env:
      RELEASE: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
      # The checkout belongs to the runner's user, not to the container's.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The breaking-change check reads the history.
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: "26"
      - run: .ci/run
      - if: env.RELEASE == 'true'
        uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - if: env.RELEASE == 'true'
        uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - if: env.RELEASE == 'true'
        uses: mamba-org/setup-micromamba@v2
      - if: env.RELEASE == 'true'
        run: .ci/release
