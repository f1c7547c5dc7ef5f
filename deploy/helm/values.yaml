# `garbagetruck init --kubernetes` writes the values for this chart. See docs/operations/deploy/helm.md.

# Founds a new cluster on empty volumes, once. Pass it with --set to `helm install`. The founding outlasts upgrades
# until it is complete. With Argo CD or `helm template`, keep it set until all pods are ready, and then remove it.
found: false
# The minimum grace of the namespace `default`. It counts only at the founding; later, use `garbagetruck namespace set`.
initialGraceMin: 15m
# The cluster's id, which tickets and backups carry. It never changes. Default: the name of the release.
clusterId: ""

# For a restore: pods that start wait in their container `found`, and start no node.
restoring: false
# After a restore, the number that it has reported.
incarnation: 1
# The one pod that may start from restored data. Default: the first pod.
restoredPod: ""

# 3 or 5. After a change, run `garbagetruck member add` or `member remove`.
replicas: 3

image:
  # Required: where you pushed the image of docs/operations/deploy/image.md.
  repository: ""
  # Default: the chart's appVersion. Put it in quotes: YAML reads 1.0 as 1.
  tag: ""
  pullSecrets: []

# The Secret that is mounted at /etc/secrets. Default: the name of the release. It has grants.toml, ca.pem, and the
# .pem and .key of api-RELEASE and of each pod, as `garbagetruck tls init` names them.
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

# Further containers in the nodes' pods, as in a pod's spec. They can mount `volumes`. One with `restartPolicy: Always`
# starts before the node, stops after it, and also runs during a restore. A database's proxy needs that.
extraContainers: []

# Kubernetes may give every mounted volume to `fsGroup`, so name the application's group if you mount its files. `null`
# removes a key; without `fsGroup`, the pod's user must be able to write to a new volume.
# `podSecurityContext: null` leaves the user and the groups to the platform, as OpenShift demands. `{}` changes nothing.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
# To change `runAsUser`, pass its old value with --set. An init container, which runs as root, then gives all files of
# that user in the pod's volumes to the new one.
previousUser: null

# The wait between two pods of a rollout. DNS may answer with a pod's former address for 30 s.
minReadySeconds: 35

serviceAccount:
  # Create an account with the name of the release, and use it in place of `serviceAccountName`.
  create: false
  # For the created account, such as the role or identity that a cloud gives to the pods. A change restarts them.
  annotations: {}
  # Give the nodes the account's token, for a `kubernetes` handler. A cloud's workload identity does not need it.
  mountToken: false
serviceAccountName: default

persistence:
  size: 10Gi
  storageClass: ""

# Objects for the Prometheus Operator, whose CRDs must be installed.
monitoring:
  # Scrape every pod, over TLS. The Secret RELEASE-monitor has monitor.token and api-ca.pem for that.
  podMonitor: false
  # The alerts of docs/operations/monitoring.md. They cover all clusters that a Prometheus scrapes, so create them once.
  prometheusRule: false
  # The labels by which your Prometheus selects both objects, such as `release: kube-prometheus-stack`.
  labels: {}

# Enough for a million leases. There is no processor limit, because a throttled leader misses its heartbeats.
resources:
  requests: { cpu: "1", memory: 3Gi }
  limits: { memory: 3Gi }

# Pods run on machines that differ in this label. "" lets them share a machine, for a trial.
antiAffinityKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}
podLabels: {}
clusterDomain: cluster.local
