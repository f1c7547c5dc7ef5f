# A release of a library or of Python can break an installation without any commit here.
name: Newest versions

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.15-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # pip clones this checkout
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3 # it installs Python, and the servers that the handlers clean
        with:
          init-shell: none
      - run: git config --system --add safe.directory '*'
      - run: make deploy-check PYTEST="-k test_newest_versions"
