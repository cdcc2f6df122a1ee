{{- define "pohmelfs.image" -}}
{{ required "set image: build it with scripts/image, and push it to your registry" .Values.image | quote }}
{{- end }}

{{/* Takes the chart and the name of a component. */}}
{{- define "pohmelfs.labels" -}}
{{ dict "app.kubernetes.io/name" "pohmelfs" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* Takes the chart, meta or data, and the index of the server. */}}
{{- define "pohmelfs.host" -}}
{{- $set := printf "%s-%s" (first .).Release.Name (index . 1) -}}
{{ $set }}-{{ last . }}.{{ $set }}.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{- define "pohmelfs.cluster" -}}
{{- $own := list -}}
{{- range until (int .Values.servers.meta.count) -}}
{{- $own = append $own (printf "%s:7000" (include "pohmelfs.host" (list $ "meta" .))) -}}
{{- end -}}
{{ .Values.cluster | default $own | join "," }}
{{- end }}

{{/* Service links would set variables that begin with POHMELFS_, which the program takes for its own. */}}
{{- define "pohmelfs.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}

{{/* Takes the chart and the name of a key. A pod gets no other key. */}}
{{- define "pohmelfs.key" -}}
{name: key, secret: {secretName: {{ (first .).Values.keys | quote }}, defaultMode: 0440, items: [{key: {{ last . }}.key, path: key}]}}
{{- end }}

{{- define "pohmelfs.env" -}}
[{name: POHMELFS_CLUSTER, value: {{ include "pohmelfs.cluster" . | quote }}}, {name: POHMELFS_KEY, value: /keys/key}]
{{- end }}

{{/* Takes the values of a component. `helm upgrade --reuse-values` may leave any of the newer ones out. */}}
{{- define "pohmelfs.scheduling" -}}
nodeSelector: {{ toJson .nodeSelector }}
{{- with .tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* Takes the chart and a key of driver.resources. */}}
{{- define "pohmelfs.resources" -}}
{{ dig "resources" (last .) dict (first .).Values.driver | toJson }}
{{- end }}
