# docs/deploy/helm.md goes through the installation.

# Founds a new cluster on empty volumes. Pass it with --set to the first `helm install`, and never keep it in a file.
found: false

# 3 or 5. A change also takes `garbagetruck member add` or `member remove`.
replicas: 3

image:
  # Required: where you pushed the image of docs/deploy/image.md.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullSecrets: []

# The Secret with certificates, keys and grants.toml, mounted at /etc/secrets. Default: the name of the release.
secret: ""

# TOML tables that are appended to the configuration, such as [handlers.s3] or [storage]. The chart writes [node],
# [cluster], [api_tls], [access] and [console]: set their other keys through `env`.
config: ""
env: []

# For the roots of a `file` handler. All pods must see the same files.
volumes: []
volumeMounts: []

persistence:
  size: 10Gi
  storageClass: ""

# Enough for a million leases. There is no processor limit, because a throttled leader misses its heartbeats.
resources:
  requests: { cpu: "1", memory: 3Gi }
  limits: { memory: 3Gi }

# No two pods run where this label has the same value. "" allows it, for a trial on one machine.
antiAffinityKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}
serviceAccountName: default
clusterDomain: cluster.local
