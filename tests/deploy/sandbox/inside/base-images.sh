# shellcheck shell=bash
# Gives Docker stand-ins for the two images that would come from a registry.
set -euo pipefail

tar --create --directory /srv/base . |
    docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8' - python:3.15-slim-bookworm
rm --recursive /srv/base

# The first container of every pod.
tar --create --directory /usr/bin catatonit |
    docker import --change 'ENTRYPOINT ["/catatonit", "-P"]' - registry.example.com/pause:1
