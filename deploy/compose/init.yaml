# One node or three on one host, from the folder `truck` of `garbagetruck init`. See docs/operations/deploy/compose.md.
name: garbagetruck

x-node: &node
  image: garbagetruck:0.9.0
  pull_policy: never # you build it: docs/operations/deploy/image.md
  command: [serve]
  user: ${OWNER:?the user and group that own the folder truck, as in 1000:1000}
  restart: unless-stopped
  stop_signal: SIGTERM
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - import urllib.request as u; u.build_opener(u.ProxyHandler({})).open("http://127.0.0.1:7201/readyz")
    interval: 5s
    timeout: 30s
    start_period: 5m

# Docker must not create a missing folder: in an empty one, every file would seem to be gone already.
x-mounts:
  - &existing { type: bind, bind: { create_host_path: false } }
  - &uploads { <<: *existing, source: "${UPLOADS:?the root that init was given}", target: "${UPLOADS}" }
  - &config { <<: *existing, target: /etc/garbagetruck, read_only: true }
  - &data { <<: *existing, target: /var/lib/garbagetruck }

services:
  n1:
    <<: *node
    ports: ["127.0.0.1:7601:7601", "127.0.0.1:7201:7201"]
    volumes: [*uploads, { <<: *config, source: ./truck/n1 }, { <<: *data, source: ./data/n1 }]
  n2:
    <<: *node
    profiles: [three]
    ports: ["127.0.0.1:7602:7601", "127.0.0.1:7202:7201"]
    volumes: [*uploads, { <<: *config, source: ./truck/n2 }, { <<: *data, source: ./data/n2 }]
  n3:
    <<: *node
    profiles: [three]
    ports: ["127.0.0.1:7603:7601", "127.0.0.1:7203:7201"]
    volumes: [*uploads, { <<: *config, source: ./truck/n3 }, { <<: *data, source: ./data/n3 }]
