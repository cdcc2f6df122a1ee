apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: {{ quote .Values.driver.name }}}
spec:
  attachRequired: false
  # Otherwise the start of each pod may walk through the whole volume.
  fsGroupPolicy: None
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: {{ quote .Values.storageClass.name }}}
provisioner: {{ quote .Values.driver.name }}
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
allowVolumeExpansion: true
{{- with .Values.storageClass.parameters }}
parameters: {{ toJson . }}
{{- end }}
{{- if .Values.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ quote .Values.storageClass.name }}}
driver: {{ quote .Values.driver.name }}
deletionPolicy: {{ .Values.storageClass.reclaimPolicy }}
{{- end }}
