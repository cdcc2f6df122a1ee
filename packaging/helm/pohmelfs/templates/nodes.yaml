{{- $driver := deepCopy .Values.driver }}
{{- $_ := set $driver "priorityClassName" (dig "priorityClassName" "system-node-critical" $driver) }}
{{- $options := $driver.mountOptions | default list }}
{{- $cache := dig "cache" "volume" dict $driver }}
{{- if $cache }}
{{- $size := dig "cache" "size" "10Gi" $driver | toString }}
{{- if not (regexMatch "^[1-9][0-9]*[MGT]i?$" $size) }}{{ fail "driver.cache.size must be a size such as 500Mi or 10Gi" }}{{ end }}
{{- $options = concat (list "cache=/cache" (printf "cache_size=%s" (trimSuffix "i" $size))) (kindIs "slice" $options | ternary $options (list $options)) }}
{{- end }}
{{- $sockets := printf "%s/plugins/%s" $driver.kubeletDir $driver.name }}
{{- $pods := printf "%s/pods" $driver.kubeletDir }}
{{- range $part := list "mount" "node" }}
{{- $labels := include "pohmelfs.labels" (list $ $part) }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $.Release.Name }}-{{ $part }}, labels: {{ $labels }}}
spec:
  # The end of a mount would break the pods of its node, so an upgrade leaves it alone.
  updateStrategy: {type: {{ eq $part "mount" | ternary "OnDelete" "RollingUpdate" }}}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "pohmelfs.pod" $ | nindent 6 }}
      automountServiceAccountToken: false
      {{- include "pohmelfs.scheduling" $driver | nindent 6 }}
      {{- if eq $part "mount" }}
      # The mount looks at its callers, to see their groups and whether they were killed.
      hostPID: true
      terminationGracePeriodSeconds: 120
      containers:
        - name: mount
          image: {{ include "pohmelfs.image" $ }}
          args: [csi, mount, /node/mount, -o, {{ join "," $options | quote }}]
          env: {{ include "pohmelfs.env" $ }}
          resources: {{ include "pohmelfs.resources" (list $ "mount") }}
          securityContext: {privileged: true}
          readinessProbe: {exec: {command: [/pohmelfs, stats, /node/mount]}, timeoutSeconds: 5}
          volumeMounts:
            - {name: node, mountPath: /node, mountPropagation: Bidirectional}
            - {name: node, subPath: sockets, mountPath: /run/pohmelfs}
            - {name: key, mountPath: /keys}
            {{- if $cache }}
            - {name: cache, mountPath: /cache}
            {{- end }}
      volumes:
        {{- with $cache }}
        - {{ set . "name" "cache" | toJson }}
        {{- end }}
        - {{ include "pohmelfs.key" (list $ "nodes") }}
      {{- else }}
      containers:
        - name: driver
          image: {{ include "pohmelfs.image" $ }}
          args: [csi, node, --socket=/csi/csi.sock, --name=$(NODE), --mount=/node/mount, --root, {{ quote $driver.root }}, --driver-name, {{ quote $driver.name }}]
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          resources: {{ include "pohmelfs.resources" (list $ "node") }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: node, mountPath: /node, mountPropagation: HostToContainer}
            # Before it unpublishes a volume, the driver asks the mount to store its changes.
            - {name: node, subPath: sockets, mountPath: /run/pohmelfs}
            - {name: pods, mountPath: {{ quote $pods }}, mountPropagation: Bidirectional}
        - name: registrar
          image: {{ quote $.Values.sidecars.registrar }}
          args: [--csi-address=/csi/csi.sock, "--kubelet-registration-path={{ $sockets }}/csi.sock"]
          resources: {{ include "pohmelfs.resources" (list $ "sidecars") }}
          # Under SELinux, only a privileged container may use the socket of a privileged one.
          securityContext: {privileged: true, runAsUser: 0}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registry, mountPath: /registration}]
      volumes:
        - {name: socket, hostPath: {path: {{ quote $sockets }}, type: DirectoryOrCreate}}
        - {name: pods, hostPath: {path: {{ quote $pods }}, type: Directory}}
        - {name: registry, hostPath: {path: "{{ $driver.kubeletDir }}/plugins_registry", type: Directory}}
      {{- end }}
        # Not below the kubelet's directory: people remove that with `rm -r`.
        - {name: node, hostPath: {path: "/run/{{ $driver.name }}", type: DirectoryOrCreate}}
{{- end }}
