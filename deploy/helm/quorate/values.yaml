# docs/operations/kubernetes.md explains these values. values.schema.json refuses unknown keys and wrong types.
# Put text in quotes if YAML could read it as a number or a boolean.

# An image built with deploy/container/Dockerfile. Empty: "quorate", with the appVersion of the chart as its tag.
image: ""
imagePullPolicy: IfNotPresent
# The Secrets for a private registry, each as NAME or {name: NAME}.
imagePullSecrets: []

# The IP families of all Services, as in a Service specification. Empty: the primary family of the Kubernetes cluster.
ipFamilyPolicy: ""
ipFamilies: []

# Replaces the release name in the names of all objects. Never change it on an installed release: volumes are found by name.
fullnameOverride: ""

# Number of nodes. Three or more survive the loss of one.
replicas: 3

# The pod that bootstraps the cluster when all pods confirm that they have no data. "none" disables bootstrapping.
founder: 0

# The name of a Secret with the keys `password` and `cluster-secret`. Use it with `helm template`, Argo CD and Kustomize.
existingSecret: ""
# Without existingSecret: the password of the default user, and the cluster secret (16 to 1024 bytes). An empty value is
# generated at the first install and kept in the Secret of the release.
password: ""
clusterSecret: ""

# A standby region is a second release, with the same password, cluster secret and CA. See docs/operations/regions.md.
region:
  # The region of this release.
  name: ""
  # Client addresses (HOST:PORT) of nodes in the other region. A release that has any never bootstraps a cluster.
  follow: []
  # Client addresses of the arbiter.
  arbiter: []
  # The DNS domain in which both regions resolve the pods of this release. Empty: NAME-nodes.NAMESPACE.svc.
  domain: ""

# Makes this release one active-active region. See docs/operations/active-active.md.
activeActive:
  # The name of this region. Empty: the release is not an active-active region.
  name: ""
  # The name of a Secret with the key `region-secret` (16 bytes or more). All regions need the same value.
  existingSecret: ""
  # The addresses (HOST:PORT, or rediss://HOST:PORT for TLS) at which the other regions reach this one. Empty: the names of the pods.
  addresses: []
  # Addresses of the primary region, in the same form. A Job joins that region after `helm install`, and never after an upgrade.
  join: []
  # Creates the Service NAME-regions for the other regions.
  service:
    # true or false. Unset: off, and the other values of the Service are refused.
    enabled: null
    type: LoadBalancer
    annotations: {}
    # The networks (CIDR) that the load balancer admits. Empty: all.
    loadBalancerSourceRanges: []

storage:
  size: 10Gi
  # Empty: the default storage class.
  className: ""

tls:
  # Clients use port 6380, and the nodes encrypt their traffic. true or false. Unset: off, and the other values of TLS are refused.
  enabled: null
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager creates it. Empty: the chart generates a CA and a certificate.
  secretName: ""
  # TLS between nodes. "both" also accepts nodes without TLS, "yes" does not. Empty: "both" on a pod that has run without TLS,
  # otherwise "yes".
  cluster: ""
  # Whether clients must present a certificate: "optional", "yes" or "no".
  authClients: optional
  # Keeps the unencrypted port 6379 in the Service, while clients move to TLS.
  plainPort: false

# A pod that has started is not ready until its search indexes are built, for at most this many seconds.
waitForIndexes: 120

# Quorate parameters. See docs/reference/parameters.md.
config:
  shutdown-drain: 5

# Additional environment variables and volumes, such as backup credentials, in the syntax of a pod specification.
env: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []

serviceAccount:
  # Empty: the name of the release if `create` is true, otherwise "default".
  name: ""
  create: false
  # Needs `create`.
  annotations: {}

rbac:
  # Lets the pods read their StatefulSet and each other's state, so that they stop one at a time and leave the cluster in a scale-down.
  create: true

# Creates a ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  # true or false. Unset: off, and the other values of the ServiceMonitor are refused.
  enabled: null
  interval: 15s
  labels: {}

# A deleted pod keeps running until the cluster can spare it, for at most this many seconds (one year). 0: it stops at once.
waitForQuorum: 31536000
# After that wait: time for a terminating pod to transfer leadership and, on a scale-down, to move its shards to other nodes.
terminationGracePeriodSeconds: 60

zones:
  # Spreads the pods evenly over the zones, and tells each node its zone. true or false. Unset: off, and another topologyKey is refused.
  enabled: null
  # The label of the Kubernetes nodes that names their zone.
  topologyKey: topology.kubernetes.io/zone

# These have the syntax of a pod specification.
resources: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Without podAntiAffinity, the pods prefer different hosts.
affinity: {}
# A constraint without labelSelector applies to the pods of this release.
topologySpreadConstraints: []

podLabels: {}
podAnnotations: {}
# The Service for clients.
service:
  annotations: {}

# Each key replaces that of the chart, and null removes it. The chart sets runAsNonRoot, seccompProfile, and 6379 as runAsUser, runAsGroup
# and fsGroup.
podSecurityContext: {}
# Likewise for the container. The chart sets readOnlyRootFilesystem, forbids privilege escalation, and drops all capabilities.
securityContext: {}
