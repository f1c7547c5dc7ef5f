# shellcheck shell=bash
# Installs the downloads on the workstation, and prepares the files of the base image in /srv/base.
#   install.sh BASE_TAR PYTHON PROGRAMS
set -euo pipefail

ln --symbolic "$3" /opt/programs
cp --recursive "$2"/{bin,lib} /usr/local/

mkdir /srv/base /srv/wheels
tar --extract --file "$1" --directory /srv/base --exclude './dev/*'
cp --archive --link /usr/local/{bin,lib} /srv/base/usr/local/
# The workstation serves /srv/wheels, because a build can reach nothing else.
cat > /srv/base/etc/pip.conf <<END
[global]
no-index = true
find-links = http://10.0.0.1:14080/
trusted-host = 10.0.0.1
END
