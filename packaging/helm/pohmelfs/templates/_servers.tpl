{{/* The pod of a server. Takes the chart, and meta or data. */}}
{{- define "pohmelfs.server" -}}
{{- $chart := first . -}}
{{- $role := last . -}}
{{- $servers := get $chart.Values.servers $role -}}
{{- $name := printf "%s-%s" $chart.Release.Name $role -}}
{{- $labels := include "pohmelfs.labels" . -}}
metadata: {labels: {{ $labels }}}
spec:
  {{- include "pohmelfs.pod" $chart | nindent 2 }}
  automountServiceAccountToken: false
  {{- include "pohmelfs.scheduling" $servers | nindent 2 }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}
  securityContext: {runAsUser: 7000, runAsGroup: 7000, fsGroup: 7000, fsGroupChangePolicy: OnRootMismatch}
  containers:
    - name: {{ $role }}
      image: {{ include "pohmelfs.image" $chart }}
      args: [{{ $role }}, "--config=/config/$(POD).toml"]
      env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      ports: [{name: pohmelfs, containerPort: 7000}, {name: http, containerPort: 8000}]
      # An upgrade stops the next server as soon as this one is ready, and a drain evicts one while all are.
      readinessProbe:
        exec: {command: [/pohmelfs, health, "127.0.0.1:8000", --timeout-ms=5000{{ if not (include "pohmelfs.isForced" $chart) }}, --margin{{ end }}]}
        periodSeconds: 5
        timeoutSeconds: 15
        failureThreshold: 1
      resources: {{ toJson $servers.resources }}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /config}
        - {name: key, mountPath: /keys}
  volumes:
    - {name: config, configMap: {name: {{ $name }}}}
    - {{ include "pohmelfs.key" (list $chart "servers") }}
{{- end }}

{{/* Not empty if this very upgrade is forced. `--reuse-values` thus forces no later one. */}}
{{- define "pohmelfs.isForced" -}}
{{ if eq (int .Values.forceRevision) .Release.Revision }}true{{ end }}
{{- end }}

{{/*
Takes the chart, and the name and the size of an installed StatefulSet whose pods are to be replaced. Its controller
stops the last pod whatever the state of the others, and asks no disruption budget. Each further pod waits for the
readiness of those behind it. So this fails if the last pod runs, and another one is not ready.
*/}}
{{- define "pohmelfs.requireMargin" -}}
{{- $chart := first . -}}
{{- $unready := list -}}
{{- $lastRuns := false -}}
{{- range until (last .) -}}
{{- $name := printf "%s-%d" (index $ 1) . -}}
{{- $status := dig "status" dict (lookup "v1" "Pod" $chart.Release.Namespace $name) -}}
{{- $isReady := false -}}
{{- range $status.conditions }}{{ if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}{{ end -}}
{{- if and (not $isReady) (lt (add1 .) (last $)) }}{{ $unready = append $unready $name }}{{ end -}}
{{- $lastRuns = eq (get $status "phase") "Running" -}}
{{- range $status.containerStatuses }}{{ $lastRuns = hasKey .state "running" }}{{ end -}}
{{- end -}}
{{- if and $unready $lastRuns (not (include "pohmelfs.isForced" $chart)) -}}
{{ fail (printf "this upgrade would stop a server while these are not ready: %s. See `pohmelfs status`, or add --set forceRevision=%d to accept an outage" (join ", " $unready) $chart.Release.Revision) }}
{{- end -}}
{{- end }}
