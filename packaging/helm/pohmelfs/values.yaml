# The image from scripts/image, in a registry that the nodes reach.
image: ""
imagePullSecrets: []

# The Secret with admin.key, nodes.key and, for the chart's own servers, servers.key.
keys: pohmelfs-keys

# The metadata servers of an existing cluster, as HOST:PORT. Empty: the chart runs the servers.
cluster: []

# Each server needs a node of its own among those of its kind, and a storage class other than this chart's.
# The counts cannot shrink, and that of `meta` cannot change: see docs/reference/kubernetes.md.
servers:
  meta: {count: 3, size: 20Gi, storageClass: "", resources: {}, nodeSelector: {}, tolerations: [], priorityClassName: ""}
  data: {count: 3, size: 100Gi, storageClass: "", resources: {}, nodeSelector: {}, tolerations: [], priorityClassName: ""}

# The upgrade to this revision of the release restarts the servers even if the cluster cannot spare them.
forceRevision: 0

driver:
  name: csi.pohmelfs
  # The directory of the cluster that has the volumes.
  root: /volumes
  kubeletDir: /var/lib/kubelet
  # Options of each node's mount, such as memory=1G or nowriteback.
  mountOptions: []
  nodeSelector: {kubernetes.io/os: linux}
  # These two are for the pods `mount` and `node`, which must run wherever a pod has a volume.
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
  # Of each container. If a mount is killed for its memory, all pods of its node lose their volumes.
  resources: {mount: {}, node: {}, controller: {}, sidecars: {}}
  # Each node's mount keeps up to `size` of what it has read in this volume, such as
  # {hostPath: {path: /var/cache/pohmelfs, type: DirectoryOrCreate}}. Empty: only in memory.
  cache: {volume: {}, size: 10Gi}

# Without a nodeSelector, it has that of the driver.
controller: {nodeSelector: {}, tolerations: [], priorityClassName: ""}

storageClass:
  name: pohmelfs
  reclaimPolicy: Delete
  # uid, gid and mode of a new volume's top directory, as quoted text.
  parameters: {}

# Needs the VolumeSnapshot resources and their controller.
snapshots: false

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.13.2
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.1
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.13.0
