# Build it in a checkout or an unpacked sdist. docs/operations/deploy/image.md has the commands.
FROM python:3.15-slim-bookworm AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /source
COPY requirements.txt deploy/requirements-build.txt ./
# pysyncobj is pure Python, and publishes no wheel.
RUN python3 -m venv /opt/garbagetruck \
    && /opt/garbagetruck/bin/pip install --no-deps --use-pep517 --only-binary :all: --no-binary pysyncobj \
        --requirement requirements.txt \
    && python3 -m venv --without-pip /opt/build \
    && /opt/garbagetruck/bin/pip --python /opt/build/bin/python install \
        --constraint requirements.txt --requirement requirements-build.txt
COPY . .
RUN /opt/build/bin/hatchling build --target wheel --directory /wheel \
    && /opt/garbagetruck/bin/pip install --no-deps /wheel/*.whl

FROM python:3.15-slim-bookworm
LABEL org.opencontainers.image.title="GarbageTruck" \
    org.opencontainers.image.version="0.9.0" \
    org.opencontainers.image.licenses="Apache-2.0"
# Group 0 is that of a user whom the platform assigns, as OpenShift does.
RUN useradd --uid 10001 --user-group --home-dir /var/lib/garbagetruck --shell /usr/sbin/nologin garbagetruck \
    && install --directory --owner 10001 --group 0 --mode 0770 /var/lib/garbagetruck /srv/uploads
COPY --from=build /opt/garbagetruck /opt/garbagetruck
COPY deploy/image/node.toml /etc/garbagetruck/
ENV PATH=/opt/garbagetruck/bin:$PATH GARBAGETRUCK_SERVE_CONFIG=/etc/garbagetruck/node.toml
USER 10001:10001
EXPOSE 7201 7301 7501 7601
STOPSIGNAL SIGTERM
ENTRYPOINT ["garbagetruck"]
CMD ["serve"]
