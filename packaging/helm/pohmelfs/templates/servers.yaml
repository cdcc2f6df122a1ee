{{- if not .Values.cluster }}
{{- if not (has (int .Values.servers.meta.count) (list 1 3 5 7)) }}{{ fail "servers.meta.count must be 1, 3, 5 or 7" }}{{ end }}
{{- range $role, $servers := .Values.servers }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $labels := include "pohmelfs.labels" (list $ $role) }}
{{- $installed := lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
{{- $running := dig "spec" "replicas" 0 $installed | int }}
{{- if and (eq $role "meta") $running (ne $running (int $servers.count)) }}{{ fail "servers.meta.count cannot change" }}{{ end }}
{{- if lt (int $servers.count) (max 1 $running) }}{{ fail "too few data servers: drain and remove the last one first, as docs/reference/kubernetes.md says" }}{{ end }}
{{- $pod := include "pohmelfs.server" (list $ $role) }}
{{- if ne (sha256sum $pod) (dig "metadata" "annotations" "pohmelfs/pod-checksum" "" $installed) }}
{{- include "pohmelfs.requireMargin" (list $ $name $running) }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}, labels: {{ $labels }}}
data:
  {{- range $index := until (int $servers.count) }}
  {{ $name }}-{{ $index }}.toml: |
    {{- if eq $role "data" }}
    [data]
    {{- end }}
    name = "{{ $role }}-{{ $index }}"
    listen = "0.0.0.0:7000"
    advertise = "{{ include "pohmelfs.host" (list $ $role $index) }}:7000"
    http_listen = "0.0.0.0:8000"
    key_file = "/keys/key"
    unix_socket = false
    {{- if eq $role "data" }}
    node = {{ add 101 $index }}
    directories = ["/data/blocks"]
    meta_servers = {{ include "pohmelfs.cluster" $ | splitList "," | toJson }}
    # The id of a removed server is never used again, so a new disk in its pod takes a later one.
    [founding]
    node_step = 1000
    {{- else }}
    node = {{ add1 $index }}
    directory = "/data/meta"
    # These two count only for a new cluster. Later, `pohmelfs policy set` changes them.
    replicas = {{ min 3 $.Values.servers.data.count }}
    durable_min = {{ min 2 $.Values.servers.data.count }}
    write_back = true
    {{- range until (int $servers.count) }}
    [[peers]]
    node = {{ add1 . }}
    name = "meta-{{ . }}"
    address = "{{ include "pohmelfs.host" (list $ $role .) }}:7000"
    {{- end }}
    {{- end }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  clusterIP: None
  # Servers must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: pohmelfs, port: 7000}, {name: http, port: 8000}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ $labels }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {{ $labels }}, annotations: {pohmelfs/pod-checksum: {{ sha256sum $pod | quote }}}}
spec:
  serviceName: {{ $name }}
  replicas: {{ $servers.count }}
  # No metadata server is ready before a majority runs, so none can wait for the one before it.
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $servers.size }}}}
        {{- with $servers.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- end }}
{{- end }}
