{{- /* Jobs that call the running cluster. An init container issues their administrator's certificate from the cluster key. */}}

{{- /* A container's fields, ending with the list of its mounts. (list ROOT SECRETS...), as for fleetline.container. */}}
{{- define "fleetline.adminContainer" -}}
{{- $root := first . -}}
{{ include "fleetline.container" . }}
env: {{- include "fleetline.env" (list $root (dict "context" "/tmp/context")) | nindent 2 }}
resources: {{ $root.Values.jobResources | default (dict "requests" (dict "cpu" "100m" "memory" "128Mi")) | include "fleetline.resources" }}
volumeMounts: {{- include "fleetline.mounts" $root | nindent 2 }}
{{- end }}

{{- define "fleetline.contextContainer" -}}
- name: context
  args: [cluster, context, --out=/tmp/context]
  {{- include "fleetline.adminContainer" (list .) | nindent 2 }}
{{- end }}
