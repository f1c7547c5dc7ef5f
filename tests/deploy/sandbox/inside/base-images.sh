# shellcheck shell=bash
# Gives Docker stand-ins for the images that would come from a registry.
set -euo pipefail

# Earlier releases are built on the older Python.
for series in 3.12 3.15; do
    ln --symbolic --force "python$series" /srv/base/usr/local/bin/python3
    tar --create --directory /srv/base . |
        docker import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8' - "python:$series-slim-bookworm"
done
rm --recursive /srv/base

# The first container of every pod.
tar --create --directory /usr/bin catatonit |
    docker import --change 'ENTRYPOINT ["/catatonit", "-P"]' - registry.example.com/pause:1
