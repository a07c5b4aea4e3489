# Required: an image built from scripts/packaging/Dockerfile, such as registry.example.com/quorate:0.1.8.
image: ""
imagePullSecrets: []

# The number of pods. Before you lower it, remove the last nodes with `quorate node remove`.
nodes: 3
# Whether `helm install` founds the cluster. An upgrade only retries an unfinished attempt.
init: true
# The resources of the job that founds it. Default: those of the namespace's LimitRange, or none.
initResources: {}
# Whether an upgrade may restart pods while some are unready. That can interrupt all writes.
allowUnready: false
# Further flags of `quorate start`. They override the chart's own; `--join` and `--labels` add up.
extraArgs: []
# Further variables, volumes and mounts of the nodes, as Kubernetes writes them.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The account of all pods, for example to give the backup access to a bucket.
serviceAccount:
  # Default: the release's name if `create` is set, and otherwise the namespace's default account.
  name: ""
  create: false
  annotations: {}

# Whether to omit the user and group 10001, because the platform assigns its own, as OpenShift does.
platformAssignsUser: false

gateway:
  # Whether each node serves etcd's API on port 22379.
  enabled: false

tls:
  # Without TLS, anything that can reach the pods has full access.
  enabled: true
  # A secret with ca.crt, and a node certificate in tls.crt and tls.key. Default: RELEASE-tls.
  secret: ""

storage:
  size: 100Gi
  # Default: the cluster's default class.
  className: ""
  # Your word that the provider encrypts every volume of that class, which no pod can check. Each
  # node then marks its claimed volume as encrypted, and runs with `require_encryption`.
  encryptedByProvider: false

# A node derives its memory budget from the limit.
resources:
  requests: {cpu: "2", memory: 8Gi}
  limits: {memory: 8Gi}

# DoNotSchedule makes spreading over zones a requirement.
zoneSpreading: ScheduleAnyway
# Two pods on one machine fail together. Disable this only to try the chart.
onePodPerMachine: true
nodeSelector: {}
tolerations: []
podAnnotations: {}
clusterDomain: cluster.local

backup:
  # Runs `quorate backup stream` to s3://BUCKET/PREFIX, or to a directory below /backup.
  repository: ""
  # A secret of environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # An existing volume claim to mount at /backup.
  claim: ""
  # A secret like tls.secret, with a client certificate. Default: tls.secret.
  tlsSecret: ""
  extraArgs: []
  resources: {}
