{{- $hub := .Values.hub | default dict -}}
{{- if and $hub.file $hub.configMap }}{{ fail "set either hub.file or hub.configMap, not both" }}{{ end -}}
{{- if and (or $hub.files $hub.mounts) (not (or $hub.file $hub.configMap)) -}}
{{- fail "hub.files and hub.mounts need a hub file: set hub.file or hub.configMap" -}}
{{- end -}}
{{- if or $hub.file $hub.files -}}
# A secret, because a hub file can contain keys.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "fleetline.name" . }}-hub
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
data:
  {{- with $hub.file }}
  hub.yaml: {{ ternary . (toPrettyJson .) (kindIs "string" .) | b64enc | quote }}
  {{- end }}
  {{- range $path, $text := $hub.files }}
  {{ include "fleetline.hubEntry" $path }}: {{ b64enc $text | quote }}
  {{- end }}
{{- end }}
