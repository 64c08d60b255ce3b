{{- /* The directory with the hub file, and the files and volumes that it refers to. */}}

{{- /* A path as the name of a volume or the key of a secret, which can't contain slashes. */}}
{{- define "fleetline.hubEntry" -}}
hub-{{ sha256sum . | trunc 12 }}
{{- end }}

{{- define "fleetline.hubVolumes" -}}
{{- $hub := .Values.hub -}}
- name: hub
  projected:
    defaultMode: 0440
    sources:
      {{- with $hub.configMap }}
      - configMap: { name: {{ quote . }} }
      {{- end }}
      {{- if or $hub.file $hub.files }}
      - secret:
          name: {{ include "fleetline.name" . }}-hub
          items:
            {{- if $hub.file }}
            - { key: hub.yaml, path: hub.yaml }
            {{- end }}
            {{- range $path, $_ := $hub.files }}
            - { key: {{ include "fleetline.hubEntry" $path }}, path: {{ quote $path }} }
            {{- end }}
      {{- end }}
{{- range $path, $source := $hub.mounts }}
{{- $volume := merge (dict "name" (include "fleetline.hubEntry" $path)) (deepCopy $source) }}
{{- with $volume.secret }}{{ $_ := merge . (dict "defaultMode" 0440) }}{{ end }}
- {{ toJson $volume }}
{{- end }}
{{- end }}
