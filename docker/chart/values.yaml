# docs/operations/kubernetes.md explains these.

image:
  repository: raftstate
  tag: ""  # empty: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # such as [{name: registry}]

# 3, 5 or 7. This, clusterId, clusterDomain and storage can't change after the first install.
nodes: 3
# "0x" and up to 15 hexadecimal digits. Empty: derived from the namespace and the release's name.
clusterId: ""
clusterDomain: cluster.local
storage:
  size: 20Gi
  className: ""  # empty: the default class

# true: the cluster exists, so the pods don't begin a new one even if all their volumes are empty.
# null: the updater sets it once it has seen a ready pod, and so does `helm upgrade`.
founded: null

tls:
  enabled: true
  # Your own secrets with ca.crt, tls.crt and tls.key. Empty: the chart makes a CA and both certificates.
  nodeSecret: ""
  clientSecret: ""

etcd:
  api: false  # also serve etcd's v3 API on port 7001
  json: false  # the same, and etcd's JSON gateway on port 7401

# Settings of the nodes, such as {log_level: debug, cluster__history_retention_s: 7200}.
settings:
  log_format: json

# required: each node runs on another machine. preferred: they share machines if there are too few.
antiAffinity: required
resources:
  requests: {cpu: 500m, memory: 1Gi}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# For all pods. Set the three ids to null where the platform assigns them.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}

updater:
  # It sets `founded`, and restarts a ready node only while all others are ready.
  # It needs a Role, and must reach the API server.
  # false: Kubernetes restarts the nodes, even if that costs the majority.
  enabled: true
  resources:
    requests: {cpu: 10m, memory: 32Mi}

backup:
  # Set one of these two, and backups begin.
  to: ""  # a bucket: s3://BUCKET/PATH, gs://... or az://...
  claim: ""  # a PersistentVolumeClaim of yours
  # More often than once an hour, so that a backup needs to copy only the changes.
  schedule: "*/30 * * * *"
  keep: 336  # at least a week
  # Copy everything again once the last full copy is this old, such as 7d. Empty: only when that is needed.
  fullEvery: ""
  # false: leave out users and roles, so that a restored cluster is open.
  withUsers: true
  # A backup that takes longer is ended, because no other begins while it runs.
  deadlineSeconds: 21600
  # A secret whose keys become environment variables: the bucket's credentials, and RAFTSTATE_TOKEN.
  envSecret: ""
  # A service account whose cloud identity may write to the bucket, in place of credentials.
  serviceAccount: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# A new cluster begins with the data and the users of a backup. One that exists ignores this.
restore:
  from: ""  # a bucket, or with `claim` a folder such as /backup/raftstate
  claim: ""  # a PersistentVolumeClaim that all nodes can mount at once, at /backup
  time: ""  # such as "2026-05-01T12:30Z". Empty: the end of the last backup.
  # As for `backup`, but read access is enough.
  envSecret: ""
  serviceAccount: ""

ui:
  enabled: true
  # false: only `kubectl port-forward` reaches the web UI. true: a Service does, and everybody logs in.
  login: false
  httpsSecret: ""  # with login: a secret with tls.crt and tls.key
  insecure: false  # with login: serve plain HTTP, as behind an ingress
  # A secret whose keys become environment variables: RAFTSTATE_TOKEN, and RAFTSTATE_KEYS for encrypted values.
  envSecret: ""
  resources:
    requests: {cpu: 50m, memory: 256Mi}
