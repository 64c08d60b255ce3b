{{- /*
What is installed already. `lookup` finds nothing under `helm template` and Argo CD, so "not found" means something only if
fleetline.isOnline holds. A condition is "true" or empty.
*/}}

{{- /* A real API server answers with a list object, even if the list is empty. */}}
{{- define "fleetline.isOnline" -}}
{{- if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{- define "fleetline.isStopped" -}}
{{- if or .Values.stopped (.Values.restore).enabled (.Values.recover).enabled (not (int .Values.nodes)) }}true{{ end }}
{{- end }}

{{- define "fleetline.installedReplicas" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace (include "fleetline.name" .) | dig "spec" "replicas" 0 }}
{{- end }}

{{- /* The size of the installed cluster, even if it is stopped. */}}
{{- define "fleetline.installedNodes" -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "fleetline.name" .) -}}
{{- max (dig "spec" "replicas" 0 $set) (dig "metadata" "annotations" "fleetline/nodes" 0 $set) }}
{{- end }}

{{- /* The size of the cluster in this revision. `nodes: 0` stops the nodes, and keeps the size. */}}
{{- define "fleetline.size" -}}
{{- int .Values.nodes | default (include "fleetline.installedNodes" .) }}
{{- end }}

{{- /* The names of the nodes' existing claims, as a JSON list. */}}
{{- define "fleetline.installedClaims" -}}
{{- $pattern := printf "^data-%s-[0-9]+$" (include "fleetline.name" . | regexQuoteMeta) -}}
{{- $claims := list -}}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items -}}
{{- if regexMatch $pattern .metadata.name }}{{ $claims = append $claims .metadata.name }}{{ end -}}
{{- end -}}
{{- toJson $claims }}
{{- end }}

{{- /*
The secret with the cluster key: the named secret, a key that was generated earlier, the user's `fleetline-key`, or a new key.
Offline, each rendering would generate another key, so it is always the user's secret.
*/}}
{{- define "fleetline.keySecret" -}}
{{- $generated := printf "%s-cluster-key" (include "fleetline.name" .) -}}
{{- if .Values.keySecret }}{{ .Values.keySecret }}
{{- else if lookup "v1" "Secret" .Release.Namespace $generated }}{{ $generated }}
{{- else if or (not (include "fleetline.isOnline" .)) (lookup "v1" "Secret" .Release.Namespace "fleetline-key") }}fleetline-key
{{- else }}{{ $generated }}
{{- end }}
{{- end }}

{{- define "fleetline.isKeyMissing" -}}
{{- if and (include "fleetline.isOnline" .) (not (lookup "v1" "Secret" .Release.Namespace (include "fleetline.keySecret" .))) }}true{{ end }}
{{- end }}
