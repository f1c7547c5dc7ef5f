# Three nodes on one host, without `garbagetruck init`; init.yaml is simpler. User 10001 must own ./uploads and
# ./secrets. That needs grants.toml, a token of the role `monitor` in monitor.token, and but for the authorities' keys
# the files of `garbagetruck tls init compose --node n1 --node n2 --node n3 --api localhost,n1,n2,n3`.
name: garbagetruck

x-node: &node
  image: garbagetruck:0.9.0
  pull_policy: never # you build it: docs/operations/deploy/image.md
  command: [serve]
  restart: unless-stopped
  stop_signal: SIGTERM
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, garbagetruck, status, --safe-to-stop, --endpoints, "127.0.0.1:7101", --token-file, /run/secrets/monitor.token]
    interval: 15s
    timeout: 30s
    start_period: 5m

# Docker must not create a missing folder: in an empty one, every file would seem to be gone already.
x-mounts:
  - &uploads
    type: bind
    source: ${UPLOADS:-./uploads}
    target: /srv/uploads
    bind: { create_host_path: false }
  - &config
    type: bind
    source: ./node.toml
    target: /etc/garbagetruck/node.toml
    read_only: true
    bind: { create_host_path: false }
  - &secrets
    type: bind
    source: ./secrets
    target: /run/secrets
    read_only: true
    bind: { create_host_path: false }

services:
  n1:
    <<: *node
    environment:
      GARBAGETRUCK_NODE_ID: n1
      GARBAGETRUCK_RAFT_TLS_CERTIFICATE: /run/secrets/n1.pem
      GARBAGETRUCK_RAFT_TLS_KEY: /run/secrets/n1.key
    ports: ["127.0.0.1:7601:7601", "127.0.0.1:7201:7201"]
    volumes: ["n1:/var/lib/garbagetruck", *uploads, *config, *secrets]
  n2:
    <<: *node
    environment:
      GARBAGETRUCK_NODE_ID: n2
      GARBAGETRUCK_RAFT_TLS_CERTIFICATE: /run/secrets/n2.pem
      GARBAGETRUCK_RAFT_TLS_KEY: /run/secrets/n2.key
    ports: ["127.0.0.1:7602:7601", "127.0.0.1:7202:7201"]
    volumes: ["n2:/var/lib/garbagetruck", *uploads, *config, *secrets]
  n3:
    <<: *node
    environment:
      GARBAGETRUCK_NODE_ID: n3
      GARBAGETRUCK_RAFT_TLS_CERTIFICATE: /run/secrets/n3.pem
      GARBAGETRUCK_RAFT_TLS_KEY: /run/secrets/n3.key
    ports: ["127.0.0.1:7603:7601", "127.0.0.1:7203:7201"]
    volumes: ["n3:/var/lib/garbagetruck", *uploads, *config, *secrets]

volumes:
  n1:
  n2:
  n3:
