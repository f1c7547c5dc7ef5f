# docs/operations/deploy/helm.md shows how to install this chart.

# Founds a new cluster on empty volumes, once. Pass it with --set to `helm install`, and keep it out of your files.
found: false
# The minimum grace of the namespace `default`. It counts only at the founding; later, use `garbagetruck namespace set`.
initialGraceMin: 15m

# 3 or 5. After a change, run `garbagetruck member add` or `member remove`.
replicas: 3

image:
  # Required: where you pushed the image of docs/operations/deploy/image.md.
  repository: ""
  # Default: the chart's appVersion. Put it in quotes: YAML reads 1.0 as 1.
  tag: ""
  pullSecrets: []

# The Secret with certificates, keys and grants.toml, mounted at /etc/secrets. Default: the name of the release.
secret: ""
# Secrets with tls.crt and tls.key, as cert-manager writes them. Each replaces its certificates in `secret`.
tls:
  # One certificate with the name of every pod, for servers and clients. It also needs ca.crt.
  nodeSecret: ""
  apiSecret: ""

# More DNS names for the console, such as that of an Ingress. The names of the Services and pods work already.
consoleHosts: []

# TOML tables that are appended to the configuration, such as [handlers.s3] or [storage]. The chart writes [node],
# [cluster], [api_tls], [access] and [console]: set their other keys through `env`. Handlers change without a restart.
config: ""
env: []

# For the roots of a `file` handler. All pods must see the same files.
volumes: []
volumeMounts: []

# Kubernetes may give every mounted volume to `fsGroup`, so name the application's group if you mount its files. `null`
# removes a key; without `fsGroup`, the pod's user must be able to write to a new volume.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch

# The wait between two pods of a rollout. DNS may answer with a pod's former address for 30 s.
minReadySeconds: 35

serviceAccount:
  # Create an account with the name of the release, and use it in place of `serviceAccountName`.
  create: false
  annotations: {}
  # Give the nodes the account's token, for a `kubernetes` handler.
  mountToken: false
serviceAccountName: default

persistence:
  size: 10Gi
  storageClass: ""

# Enough for a million leases. There is no processor limit, because a throttled leader misses its heartbeats.
resources:
  requests: { cpu: "1", memory: 3Gi }
  limits: { memory: 3Gi }

# Pods run on machines that differ in this label. "" lets them share a machine, for a trial.
antiAffinityKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}
clusterDomain: cluster.local
