# Sets each value that places or bounds a pod. `chart.sh` counts where they arrive.
controller: &placed
  nodeSelector: {pool: storage}
  tolerations: [{key: dedicated, operator: Exists}]
  priorityClassName: files-first
servers: {meta: *placed, data: *placed}
driver:
  <<: *placed
  resources: {mount: &some {requests: {memory: 77Mi}}, node: *some, controller: *some, sidecars: *some}
  mountOptions: [nowriteback]
  cache: {volume: {hostPath: {path: /var/cache/pohmelfs, type: DirectoryOrCreate}}, size: 20Gi}
