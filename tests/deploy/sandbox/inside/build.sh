# shellcheck shell=bash
# Builds the project's image, and copies its Python environment to the workstation.
#   build.sh SOURCE VERSION WHEELS ENVIRONMENT
set -euo pipefail
image=garbagetruck:$2
environment=$4

ln --symbolic --force "$3"/* /srv/wheels/
cd "$1"
docker build --file deploy/image/Dockerfile --tag "$image" --tag "registry.example.com/$image" .

mkdir "$environment"
docker run --rm --entrypoint tar "$image" --create --directory /opt/garbagetruck . |
    tar --extract --directory "$environment"
sed --in-place "1s|/opt/garbagetruck|$environment|" "$environment/bin/garbagetruck"
