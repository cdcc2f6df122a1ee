{{- $name := printf "%s-controller" .Release.Name }}
{{- $global := printf "%s-%s" .Release.Namespace $name }}
{{- $labels := include "pohmelfs.labels" (list . "controller") }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $global }}}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, update, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, patch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, patch, update]}
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  # With `update`, newer provisioners keep a snapshot from being deleted while a volume is made from it.
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [get, list, watch, patch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $global }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
{{- range list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ . }}Binding
metadata: {name: {{ $global }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ . }}, name: {{ $global }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }}}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      {{- include "pohmelfs.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      {{- $own := .Values.controller | default dict | deepCopy }}
      {{- include "pohmelfs.scheduling" (set $own "nodeSelector" ($own.nodeSelector | default .Values.driver.nodeSelector)) | nindent 6 }}
      securityContext: {runAsUser: 7000, runAsGroup: 7000, fsGroup: 7000}
      containers:
        - name: driver
          image: {{ include "pohmelfs.image" . }}
          # The socket needs a directory that only its user can write to, which an emptyDir is not.
          args: [csi, controller, --socket=/csi/own/csi.sock, --root, {{ quote .Values.driver.root }}, --driver-name, {{ quote .Values.driver.name }}]
          env: {{ include "pohmelfs.env" . }}
          resources: {{ include "pohmelfs.resources" (list $ "controller") }}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: key, mountPath: /keys}]
        {{- range list "provisioner" "resizer" (ternary "snapshotter" "" .Values.snapshots) | compact }}
        - name: {{ . }}
          image: {{ get $.Values.sidecars . | quote }}
          args: [--csi-address=/csi/own/csi.sock, --leader-election, --timeout=60s]
          resources: {{ include "pohmelfs.resources" (list $ "sidecars") }}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {{ include "pohmelfs.key" (list . "admin") }}
