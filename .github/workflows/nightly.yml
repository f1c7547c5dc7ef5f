# What `make test` leaves out. Each part has a job of its own, so that one failure hides no other.
name: Nightly

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: long and randomized tests
            run: make long
          - name: simulators, mutants and scenarios
            run: make chaos CHAOS="--no-tests --seed $((GITHUB_RUN_NUMBER * 10000))"
          - name: deployments, installation and host programs
            # The newest versions have a workflow of their own. The sandbox with Docker and Kubernetes needs cgroup v1.
            # These runners have v2, and CI=true would fail the tests that are left out for that reason.
            run: make deploy-check PYTEST="-k 'not test_newest_versions' -m 'not sandbox'"
            packages: tests/deploy/packages.txt
    # The tests change users and mount file systems, so they run as root, in a container of their own.
    container:
      image: python:3.15-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the tests run the code of earlier releases
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --system --add safe.directory '*'
      - run: |
          apt-get update -qq
          cat tests/packages.txt ${{ matrix.packages }} | xargs apt-get install -qq --no-install-recommends
        env:
          DEBIAN_FRONTEND: noninteractive
      - run: ${{ matrix.run }}
